"""Tests links with a delay. Only a lower bound on the round trip is asserted, because load can only lengthen it."""

from __future__ import annotations

import json
import os
import signal

import pytest
from emulated import processes_in, status, wait_until
from test_cluster_lifecycle import assert_nothing_is_left, inodes

from pushreduce.research.cluster.emulated import namespaces
from pushreduce.research.cluster.emulated.plan import UserError

DELAY_MS, JITTER_MS, STRETCH = 12.5, 2, 2
ROUNDING_MS = 3
"""In each direction, wirefilter may round half a millisecond off the delay and a whole one off its clock."""
NUM_DATAGRAMS = 100

# A host's kernel answers a connection to a closed port at once, so the other host needs no program.
ROUND_TRIPS = """
import json, socket, time
times = []
for _ in range(10):
    start = time.monotonic()
    try:
        socket.create_connection(("node1", 9), timeout=60)
    except ConnectionRefusedError:
        times.append(1000 * (time.monotonic() - start))
print(json.dumps(times))
"""
RECEIVE = f"""
import socket
with socket.socket(type=socket.SOCK_DGRAM) as own:
    own.bind(("", 7000))
    own.settimeout(60)
    print("ready", flush=True)
    print([own.recv(1)[0] for _ in range({NUM_DATAGRAMS})])
"""
SEND = f"""
import socket
with socket.socket(type=socket.SOCK_DGRAM) as own:
    own.connect(("node1", 7000))
    for number in range({NUM_DATAGRAMS}):
        own.send(bytes([number]))
"""


@pytest.mark.slow
def test_packets_are_delayed_in_order_through_all_changes_and_nothing_is_left(own):
    try:
        delay_by = namespaces.choose_delay()
    except UserError as error:
        pytest.skip(str(error))
    own.up(*f"--hosts 2 --delay {DELAY_MS}ms --jitter {JITTER_MS} --stretch {STRETCH} --fair-links".split())
    assert f"round trip between hosts: 12.5 ms, give or take up to 2 ms, by {delay_by}" in status(own)

    for change in ("--rate 50mbit", "--loss-percent 100", "--loss-percent 0", "--outage-seconds 0.01"):
        done = own.call("change", *change.split())
        assert done.returncode == 0, done.stderr
    own.kill(1)
    assert "cut off: node1" in status(own)
    own.revive(1)

    times = json.loads(own.output("python", "-c", ROUND_TRIPS))
    assert len(times) == 10
    assert min(times) >= (DELAY_MS - JITTER_MS) * STRETCH - ROUNDING_MS
    receiver = own.start("run", "--host", "1", "--", "python", "-c", RECEIVE)
    assert receiver.stdout.readline() == "ready\n"
    own.output("python", "-c", SEND)
    assert json.loads(own.finish(receiver).stdout) == list(range(NUM_DATAGRAMS))

    used = inodes(own)
    if delay_by == "wirefilter":
        too_fast = own.call("change", "--rate", "1gbit")
        assert (too_fast.returncode, too_fast.stderr.count("\n")) == (2, 1)
        switch = {own.namespaces()[-1].stat().st_ino}
        first, _ = processes_in(switch)
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: "broken" in status(own))
        refused = own.run("true")
        assert refused.returncode == 2
        assert "has exited: run `down` and `up`" in refused.stderr
    assert own.call("down").returncode == 0
    assert_nothing_is_left(own, used)
