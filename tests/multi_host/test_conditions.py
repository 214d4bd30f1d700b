"""Tests emulated hosts that are slow, have several ranks or lose their network for a while, and stretched time.

Only lower bounds on times are asserted, and only where the program sleeps, because load can only make a step longer.
"""

from __future__ import annotations

import json
import math
import signal
import subprocess
from collections import Counter
from pathlib import Path

import pytest
from emulated import assert_oracle_agrees, status, wait_until, warm_training
from test_launchers import mpirun_hosts

from pushreduce.research.cluster.emulated import plan
from pushreduce.research.training.reporting.metrics import read_records

STEP_SECONDS = 0.1
SLOWNESS, STRETCH = 2.5, 1.5
OUTAGE_SECONDS = 3.0
SENDS = "import socket, sys, time; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n"
SENDS_SOME = SENDS + "for _ in range(int(sys.argv[2])): s.sendto(b'x', (sys.argv[1], 9))"
SENDS += "while True: s.sendto(b'x', (sys.argv[1], 9)); time.sleep(0.01)"
NUM_DATAGRAMS = 2000


def is_cut(cluster, host: str) -> bool:
    """Returns whether the kernel has detached this host's port from the bridge."""
    command = ["ip", "-j", "-n", f"pushreduce-{cluster.name}-switch", "link", "show", host]
    return (
        "master"
        not in json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)[0]
    )


def counter(cluster, host: str, protocol: str, name: str) -> int:
    """Returns one of the host's network statistics."""
    names, values = (
        line.split()
        for line in Path(f"/proc/{cluster.holder(host)}/net/snmp").read_text().splitlines()
        if line.startswith(f"{protocol}:")
    )
    return int(values[names.index(name)])


def num_datagrams(cluster, host: str) -> int:
    """Returns the number of UDP datagrams that have reached the host on a port without a listener."""
    return counter(cluster, host, "Udp", "NoPorts")


def num_retransmissions(cluster) -> int:
    return sum(counter(cluster, host, "Tcp", "RetransSegs") for host in ("node0", "node1"))


def steps(run: Path, rank: int) -> list[dict]:
    """Returns the records of a rank's steps."""
    return [record for record in read_records(run / f"metrics.rank{rank}.jsonl") if record["kind"] == "step"]


@pytest.mark.slow
def test_training_survives_a_slower_network_and_an_outage(own, tmp_path, horovodrun):
    """Each host has two ranks, the second host is slow, and time is stretched. The oracle must find no lost update."""
    own.up(
        *f"--hosts 2 --ranks-per-host 2 --rate 100mbit --slow-host 1:{SLOWNESS} --stretch {STRETCH}".split(),
        *("--private-disks", str(tmp_path)),
    )
    said = status(own)
    assert "2 ranks each" in said
    assert f"node1 {SLOWNESS:g} times" in said
    assert f"stretched by {STRETCH:g}" in said
    training = f"--epochs 1 --trace --dtype float64 --run-dir run --emulated-step-seconds {STEP_SECONDS}"
    launch = [horovodrun, "-np", "4", "--hostfile", f"{own.directory}/hostfile"]
    run, log = own.disk(0) / "run", own.disk(0) / "run" / "log.txt"
    process = own.start("run", "--", *launch, *warm_training(*training.split()), cwd=tmp_path)
    copy = own.disk(1) / "run" / "log.txt"  # The ranks copy the log just before their first step.
    wait_until(lambda: process.poll() is not None or (copy.exists() and "watch it" in copy.read_text()))
    before = num_retransmissions(own)
    cut = own.call("change", "--outage-seconds", f"{OUTAGE_SECONDS / STRETCH:g}", "--host", "0")
    assert cut.returncode == 0, cut.stderr
    assert num_retransmissions(own) > before, "the outage has hit the job's traffic"
    slower = own.call("change", "--rate", "20mbit", "--host", "1")
    assert slower.returncode == 0, slower.stderr
    assert process.poll() is None, "it trains while its network changes"
    said = status(own)
    assert "changed links: node1 20mbit" in said
    assert "cut off" not in said
    assert own.call("change", "--rate", "100mbit").returncode == 0
    assert "changed" not in status(own)
    done = own.finish(process)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"divide them by {STRETCH:g}" in log.read_text()

    environment = json.loads((run / "environment.json").read_text())
    assert environment["time_stretch"] == STRETCH
    assert [(host["ranks"], host["slowness"]) for host in environment["hosts"]] == [
        ([0, 1], 1.0),
        ([2, 3], SLOWNESS),
    ]
    assert json.loads((run / "summary.json").read_text())["time_stretch"] == STRETCH
    for rank, factor in enumerate([1.0, 1.0, SLOWNESS, SLOWNESS]):
        shortest = min(record["compute_seconds"] for record in steps(run, rank))
        assert shortest >= 0.99 * STEP_SECONDS * STRETCH * factor

    assert_oracle_agrees(run)


@pytest.mark.slow
def test_mpirun_fills_the_slots_of_every_host(own):
    own.up("--hosts", "2", "--ranks-per-host", "2")
    hosts = mpirun_hosts(str(own.directory))
    said = own.output("mpirun", "-np", "4", *hosts, "hostname")
    assert Counter(said.split()) == {"node0": 2, "node1": 2}


@pytest.mark.slow
def test_an_outage_blocks_all_traffic_and_ends_even_if_its_command_is_killed(own):
    own.up("--hosts", "2", "--rate", "1mbit")
    address = own.output("getent", "hosts", "node1").split()[0]
    sender = own.start("run", "--", "python", "-c", SENDS, address)
    wait_until(lambda: num_datagrams(own, "node1") > 10)
    for number, seconds in ((signal.SIGTERM, 1000), (signal.SIGKILL, 3)):
        cut = own.start("change", "--outage-seconds", str(seconds), "--host", "1")
        wait_until(lambda: is_cut(own, "node1"))
        before = num_datagrams(own, "node1")
        if number == signal.SIGTERM:
            assert "cut off: node1" in status(own)
            again = own.call("change", "--outage-seconds", "1")
            assert again.returncode == 2
            assert "cut off already" in again.stderr
            assert num_datagrams(own, "node1") == before
        cut.send_signal(number)
        cut.communicate(timeout=60)
        if number == signal.SIGTERM:
            assert cut.returncode == 128 + signal.SIGTERM
            assert not is_cut(own, "node1")
        wait_until(lambda: not is_cut(own, "node1"))
        wait_until(lambda before=before: num_datagrams(own, "node1") > before)
    sender.send_signal(signal.SIGTERM)
    sender.communicate(timeout=60)


@pytest.mark.slow
def test_a_link_loses_its_share_of_packets_and_can_be_repaired(own):
    own.up("--hosts", "2", "--rate", "unlimited")
    address = own.output("getent", "hosts", "node1").split()[0]

    def num_arrived() -> int:
        before = num_datagrams(own, "node1")
        own.output("python", "-c", SENDS_SOME, address, str(NUM_DATAGRAMS))
        return num_datagrams(own, "node1") - before

    assert num_arrived() == NUM_DATAGRAMS
    # The kernel repeats its address lookup after about 15 s, and sends nothing if those requests are lost too.
    own.output("ip", "neigh", "change", address, "dev", plan.INTERFACE, "nud", "permanent")
    for percent in (50, 20, 0):
        changed = own.call("change", "--loss-percent", str(percent), "--host", "1")
        assert changed.returncode == 0, changed.stderr
        assert ("losing packets: node1" in status(own)) == (percent > 0)
        share = 1 - percent / 100
        # It is exceeded once in 500 million runs.
        tolerance = 6 * math.sqrt(NUM_DATAGRAMS * share * (1 - share))
        assert abs(num_arrived() - NUM_DATAGRAMS * share) <= tolerance


@pytest.mark.slow
def test_a_cluster_can_be_removed_during_an_outage(own):
    own.up("--hosts", "2")
    cut = own.start("change", "--outage-seconds", "1000")
    wait_until(lambda: is_cut(own, "node1"))
    assert own.call("down").returncode == 0
    _, err = cut.communicate(timeout=60)
    assert cut.returncode == 2
    assert "taken down during the outage" in err
    assert not own.namespaces()
    for words in (["--rate", "1mbit"], ["--outage-seconds", "1"]):
        gone = own.call("change", *words)
        assert gone.returncode == 2
        assert len(gone.stderr.splitlines()) == 1


@pytest.mark.slow
def test_links_can_be_unshaped_and_shaped_again(own):
    own.up("--hosts", "2", "--rate", "unlimited")
    for rate, host in (("2.5gbit", "0"), ("unlimited", "0"), ("unlimited", "1")):
        done = own.call("change", "--rate", rate, "--host", host)
        assert done.returncode == 0, done.stderr
        assert ("changed links: node0 2.5gbit" in status(own)) == (rate == "2.5gbit")
    refused = own.call("change", "--rate", "1mbit", "--host", "2")
    assert refused.returncode == 2
    assert "hosts 0 to 1" in refused.stderr
