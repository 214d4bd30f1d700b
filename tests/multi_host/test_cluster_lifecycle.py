"""Creating and removing an emulated cluster leaves nothing on the machine, even if its programs are killed."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest
from emulated import Emulated, processes_in, wait_until

from experiments.harness.emulated_cluster import EMULATE

# Starts an orphan process in each host that has an empty environment and ends only on SIGKILL.
STUBBORN = "env -i setsid sh -c 'trap : TERM; while :; do sleep 1000; done' >/dev/null 2>&1 &"


def links() -> set[str]:
    return set(os.listdir("/sys/class/net"))


def mounts() -> list[str]:
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    return [line for line in lines if "pushreduce" in line]


def assert_nothing_is_left(cluster: Emulated, inodes: set[int]) -> None:
    assert not cluster.namespaces()
    assert not processes_in(inodes), "and so no namespace either: they live as long as their processes"
    assert not cluster.directory.exists()
    assert not [line for line in mounts() if cluster.name in line]


def inodes(cluster: Emulated) -> set[int]:
    return {path.stat().st_ino for path in cluster.namespaces()}


def sleeps(pid: int) -> bool:
    """Returns whether the process is `sleep 1000` itself. The shell that starts it could swallow a signal."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes() == b"sleep\x001000\x00"
    except OSError:
        return False


def test_down_leaves_nothing(own):
    before = (links(), Path("/etc/hosts").read_bytes(), Path("/etc/hosts").stat().st_mtime)
    ssh = Path.home() / ".ssh"
    keys = sorted(ssh.iterdir()) if ssh.exists() else None
    own.up("--hosts", "2")
    used = inodes(own)
    assert len(used) == 3, "two hosts and the switch"
    standing = own.pids()
    own.output("sh", "-c", f'{STUBBORN} ssh node1 "{STUBBORN}"')
    assert len(own.pids() - standing) >= 2, "what gave up its mark stays until `down`"
    assert own.call("down").returncode == 0
    assert_nothing_is_left(own, used)
    assert (links(), Path("/etc/hosts").read_bytes(), Path("/etc/hosts").stat().st_mtime) == before
    assert (sorted(ssh.iterdir()) if ssh.exists() else None) == keys
    again = own.call("down")
    assert again.returncode == 2
    assert len(again.stderr.splitlines()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["cluster.json", "holders/node1", "bin/ssh"])
@pytest.mark.parametrize("repair", ["down", "up"])
def test_a_killed_up_command_is_cleaned_up(own, moment, repair):
    while True:
        process = own.start("up", "--hosts", "3")
        wait_until((own.directory / moment).exists)
        process.kill()
        process.communicate()
        if not (own.directory / "ready").exists():
            break
        own.remove()  # The command finished before the test could kill it.
    used = inodes(own)
    if repair == "up":
        own.up("--hosts", "2")
        assert own.output("ssh", "node1", "hostname") == "node1"
        assert len(own.namespaces()) == 3
        used |= inodes(own)
    assert own.call("down").returncode == 0
    assert_nothing_is_left(own, used)


def test_an_interrupted_up_command_cleans_up_after_itself(own):
    process = own.start("up", "--hosts", "8")
    wait_until((own.directory / "cluster.json").exists)
    process.send_signal(signal.SIGINT)
    process.communicate()
    assert process.returncode == 130
    assert_nothing_is_left(own, set())


@pytest.mark.slow
def test_a_cluster_with_a_dead_host_is_refused_and_replaced(own):
    own.up("--hosts", "2")
    os.kill(own.holder("node1"), signal.SIGKILL)
    wait_until(lambda: own.holder("node1") not in own.pids())
    refused = own.run("true", host=1)
    assert refused.returncode == 2
    assert "node1" in refused.stderr
    assert len(refused.stderr.splitlines()) == 1
    own.up("--hosts", "2")
    assert own.output("hostname", host=1) == "node1"
    twice = own.call("up")
    assert twice.returncode == 2
    assert "is up" in twice.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [signal.SIGINT, signal.SIGTERM, None], ids=["SIGINT", "SIGTERM", "own end"]
)
def test_processes_that_a_run_started_end_with_it(own, number):
    own.up("--hosts", "2")
    standing = own.pids()
    command = "ssh node1 sleep 1000 & ssh node1 sleep 1000 & "
    process = own.start("run", "--", "sh", "-c", command + ("exit 3" if number is None else "sleep 1000"))
    if number is not None:
        wait_until(lambda: sum(map(sleeps, own.pids())) == 3)
        process.send_signal(number)
    process.communicate(timeout=60)
    assert process.returncode == (3 if number is None else 128 + number)
    assert own.pids() == standing


@pytest.mark.slow
def test_killing_a_run_kills_its_command(own):
    own.up("--hosts", "1")
    standing = own.pids()
    process = own.start("run", "--", "sleep", "1000")
    wait_until(lambda: any(map(sleeps, own.pids())))
    process.kill()
    process.communicate(timeout=60)
    wait_until(lambda: own.pids() == standing)


@pytest.mark.slow
def test_two_clusters_can_coexist(own, cluster):
    own.up("--hosts", "2", "--rate", "unlimited")
    addresses = [each.output("getent", "hosts", "node1").split()[0] for each in (own, cluster)]
    assert addresses[0] != addresses[1]
    unreachable = "import socket, sys; socket.create_connection((sys.argv[1], 22), timeout=10)"
    refused = own.run("python", "-c", unreachable, addresses[1])
    assert "Network is unreachable" in refused.stderr, "they share no network"
    assert own.call("down").returncode == 0
    assert cluster.output("ssh", "node1", "hostname") == "node1"


@pytest.mark.slow
def test_a_killed_host_comes_back_with_or_without_its_private_disk(own, tmp_path):
    disks = tmp_path / "disks"
    own.up("--hosts", "2", "--private-disks", str(disks))
    write = f"hostname >{disks}/name"
    own.output("sh", "-c", f"{write}; ssh node1 '{write}'")
    assert [(own.disk(host) / "name").read_text() for host in (0, 1)] == ["node0\n", "node1\n"]
    job = own.start("run", "--host", "1", "--", "sleep", "1000")
    wait_until(lambda: any(map(sleeps, own.pids())))
    own.kill(1)
    assert own.finish(job).returncode == 128 + signal.SIGKILL
    assert "cut off: node1" in subprocess.check_output([*EMULATE, "status"], text=True, timeout=60)
    own.revive(1)
    assert own.output("ssh", "node1", f"cat {disks}/name") == "node1"
    own.kill(1, wipe_disk=True)
    own.revive(1)
    assert own.output("ssh", "node1", f"touch {disks}/new; ls {disks}") == "new"
    assert own.call("down").returncode == 0
    assert (disks / "node0" / "name").exists()
    refused = own.call("up", "--hosts", "1", "--private-disks", str(tmp_path))
    assert refused.returncode == 2
    assert "contains disks, which the hosts would not see" in refused.stderr
