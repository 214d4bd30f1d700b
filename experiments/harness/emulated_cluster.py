"""Drives `pushreduce emulate` as a user would, and inspects the cluster from outside. It needs root."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from experiments.harness.checkout import PUSHREDUCE, activated_environment

EMULATE = (str(PUSHREDUCE), "emulate")
TIMEOUT_SECONDS = 120.0
STATE = Path("/run/pushreduce-cluster")
NETWORK_NAMESPACES = Path("/run/netns")
HEADER_BYTES = 66
"""The size of the Ethernet, IP and TCP headers of a packet, with time stamps."""


@contextmanager
def hosts(
    name: str,
    num_hosts: int,
    link_mbit: float,
    stretch: float,
    *,
    has_fair_links: bool = False,
    delay_ms: float = 0.0,
    jitter_ms: float = 0.0,
) -> Iterator[Path]:
    """Creates a cluster, yields its hostfile, and removes the cluster afterwards.

    Args:
        delay_ms: the round-trip time between any two hosts.
        jitter_ms: the most by which a round trip is shorter or longer.
    """
    words = ["--name", name, "--hosts", str(num_hosts), "--rate", f"{link_mbit:g}mbit"]
    words += ["--stretch", f"{stretch:g}", *(["--fair-links"] if has_fair_links else [])]
    words += ["--delay", f"{delay_ms:g}", "--jitter", f"{jitter_ms:g}"]
    try:
        done = subprocess.run(
            [*EMULATE, "up", *words], capture_output=True, text=True, env=activated_environment()
        )
        if done.returncode:
            raise ValueError(done.stderr.strip().removeprefix("error: "))
        sys.stderr.write(done.stderr)  # Warnings.
    except BaseException as error:
        # After a ValueError, a cluster of that name may belong to another user, so leave it alone.
        if not isinstance(error, ValueError):
            take_down(name)
        raise
    try:
        yield STATE / name / "hostfile"
    finally:
        take_down(name)


def take_down(name: str) -> None:
    """Removes the cluster and ends all its processes."""
    subprocess.run([*EMULATE, "down", "--name", name], env=activated_environment(), check=False)


def on_all_hosts(name: str, hostfile: Path, program: Sequence[str]) -> list[str]:
    """Returns the command that runs Python with the arguments `program` on all ranks of a cluster."""
    launch = [sys.executable, str(PUSHREDUCE), "launch", "--hostfile", str(hostfile)]
    return [*EMULATE, "run", "--name", name, "--", *launch, sys.executable, *program]


class Sent(NamedTuple):
    """What a host's link has sent, counted in Ethernet frames with their headers."""

    num_bytes: int
    num_packets: int

    @property
    def payload_bytes(self) -> int:
        """The bytes without the headers, if all packets are TCP's."""
        return self.num_bytes - HEADER_BYTES * self.num_packets


def sent_by(name: str, host: int) -> Sent:
    """Returns what a host has sent since its link got a rate limit. It also works from inside the cluster.

    It asks the shaper, because the interface counts up to 64 kB of TCP data as one packet with one header.
    """
    command = ["tc", "-s", "-j", "-n", f"pushreduce-{name}-node{host}", "qdisc", "show", "dev", "eth0"]
    queues = json.loads(subprocess.check_output(command, timeout=TIMEOUT_SECONDS))
    for queue in queues:
        if queue["kind"] == "tbf":
            return Sent(queue["bytes"], queue["packets"])
    raise ValueError(
        f"host {host} of cluster {name} has an unlimited link, which counts nothing: give it a rate"
    )


class Emulated:
    """A handle on an emulated cluster, which may be up or down. Its name is unique to this process."""

    def __init__(self, kind: str) -> None:
        self.name = f"test_{kind}_{os.getpid()}"
        self.directory = STATE / self.name

    def call(self, action: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs the emulator's `action` on this cluster to its end."""
        return self.finish(self.start(action, *words))

    def finish(
        self, process: subprocess.Popen[str], timeout_seconds: float = TIMEOUT_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Waits for a process that `start` returned. After the timeout, it also removes the cluster."""
        try:
            out, err = process.communicate(timeout=timeout_seconds)
        except BaseException:
            process.kill()
            self.remove()  # Leftover processes would keep the pipes open.
            process.communicate()
            raise
        return subprocess.CompletedProcess(process.args, process.returncode, out, err)

    def start(self, action: str, *words: str, cwd: Path | None = None, **extra: str) -> subprocess.Popen[str]:
        """Starts the emulator's `action` on this cluster."""
        return subprocess.Popen(
            [*EMULATE, action, "--name", self.name, *words],
            cwd=cwd,
            env=activated_environment(extra),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def up(self, *words: str) -> None:
        done = self.call("up", *words)
        assert done.returncode == 0, done.stderr

    @property
    def disks(self) -> Path:
        """The path at which each host sees its own disk, after `up("--private-disks", PATH)`."""
        return Path(json.loads((self.directory / "cluster.json").read_text())["private_disks"])

    def disk(self, host: int) -> Path:
        """Returns the path at which a host's private disk can be read and changed from outside."""
        return self.disks / f"node{host}"

    def kill(self, host: int, *, wipe_disk: bool = False) -> None:
        """Cuts off a host and kills its processes, as a power failure would."""
        done = self.call("kill", "--host", str(host), *(["--wipe-disk"] if wipe_disk else []))
        assert done.returncode == 0, done.stderr

    def revive(self, host: int) -> None:
        """Reconnects a host that was killed."""
        done = self.call("revive", "--host", str(host))
        assert done.returncode == 0, done.stderr

    def run(self, *command: str, host: int = 0) -> subprocess.CompletedProcess[str]:
        """Runs a command on a host."""
        return self.call("run", "--host", str(host), "--", *command)

    def output(self, *command: str, host: int = 0) -> str:
        """Returns the output of a command, which must succeed."""
        done = self.run(*command, host=host)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def remove(self) -> None:
        """Removes the cluster, or its remains."""
        subprocess.run([*EMULATE, "down", "--name", self.name], capture_output=True, timeout=TIMEOUT_SECONDS)

    def namespaces(self) -> list[Path]:
        """Returns the files of the cluster's network namespaces."""
        if not NETWORK_NAMESPACES.is_dir():
            return []
        return sorted(path for path in NETWORK_NAMESPACES.iterdir() if f"-{self.name}-" in path.name)

    def pids(self) -> set[int]:
        """Returns the IDs of the processes on the hosts."""
        return processes_in({path.stat().st_ino for path in self.namespaces()})

    def holder(self, host: str) -> int:
        return int((self.directory / "holders" / host).read_text())


def processes_in(inodes: set[int]) -> set[int]:
    """Returns the IDs of the processes in these network namespaces, even if a namespace has lost its name."""
    found = set()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):  # The process has ended.
                if (entry / "ns" / "net").stat().st_ino in inodes:
                    found.add(int(entry.name))
    return found
