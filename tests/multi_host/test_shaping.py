"""Links are no faster than requested, in both directions. Load on the machine cannot break such an upper bound."""

from __future__ import annotations

import json
import re

import pytest
from conftest import RATE_BITS_PER_SECOND

NUM_BYTES = 6_000_000
TOLERANCE = 1.1
"""It allows for the token bucket, which is full at the start."""

# The clock is the machine's, so the two ends' times can be compared. All bytes cross after `start` and before `end`.
SEND = """
import json, socket, sys, time
start = time.monotonic()
while True:
    try:
        connection = socket.create_connection((sys.argv[1], int(sys.argv[2])))
        break
    except ConnectionRefusedError:
        time.sleep(0.01)
with connection:
    connection.sendall(bytes(int(sys.argv[3])))
print(json.dumps({"start": start}))
"""
RECEIVE = """
import json, socket, sys, time
with socket.create_server(("", int(sys.argv[1]))) as server, server.accept()[0] as connection:
    num_bytes = 0
    while data := connection.recv(1 << 16):
        num_bytes += len(data)
print(json.dumps({"end": time.monotonic(), "num_bytes": num_bytes}))
"""


def bits_per_second(cluster, pairs) -> float:
    """Returns the total rate of simultaneous transfers, each from one host to another."""
    processes = []
    for index, (sender, receiver) in enumerate(pairs):
        port = str(5000 + index)
        receive = ["--host", str(receiver), "--", "python", "-c", RECEIVE, port]
        send = ["--host", str(sender), "--", "python", "-c", SEND, f"node{receiver}", port, str(NUM_BYTES)]
        processes += [cluster.start("run", *receive), cluster.start("run", *send)]
    found = {"start": [], "end": [], "num_bytes": []}
    for process in processes:
        out, err = process.communicate(timeout=60)
        assert process.returncode == 0, err
        for key, value in json.loads(out).items():
            found[key].append(value)
    assert found["num_bytes"] == [NUM_BYTES] * len(pairs)
    return 8 * sum(found["num_bytes"]) / (max(found["end"]) - min(found["start"]))


@pytest.mark.parametrize(
    "pairs", [[(0, 2), (1, 2)], [(0, 1), (0, 2)]], ids=["into one host", "out of one host"]
)
def test_a_host_neither_sends_nor_receives_faster_than_its_link(cluster, pairs):
    assert bits_per_second(cluster, pairs) <= TOLERANCE * RATE_BITS_PER_SECOND


@pytest.mark.slow
def test_a_fair_link_has_a_queue_for_each_host_and_none_for_acknowledgements(own):
    own.up("--hosts", "3", "--rate", "1gbit", "--fair-links")
    assert own.call("change", "--rate", "200mbit").returncode == 0
    assert bits_per_second(own, [(0, 1), (0, 2)]) <= TOLERANCE * 200e6

    def bytes_by_queue(host: int) -> list[int]:
        shown = own.output("tc", "-s", "class", "show", "dev", "eth0", "parent", "2:", host=host)
        return [int(number) for number in re.findall(r"Sent ([1-9]\d*) bytes", shown)]

    assert bytes_by_queue(0) == pytest.approx([NUM_BYTES] * 2, rel=0.2)  # with headers
    first = re.search(r"direct_packets_stat (\d+)", own.output("tc", "qdisc", "show", "dev", "eth0", host=1))
    # There is at least one for every two segments of the largest size.
    assert int(first[1]) > NUM_BYTES / 2**17
    refused = own.call("change", "--rate", "unlimited")
    assert (refused.returncode, refused.stderr.count("\n")) == (2, 1)
