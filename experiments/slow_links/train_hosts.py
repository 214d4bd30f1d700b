"""Starts `pushreduce train` on each emulated host, watches the output, and hides hosts behind NATs."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from typing import IO

from experiments.harness.checkout import python_path
from experiments.harness.emulated_cluster import Emulated

SECRET = "the secret of an emulated job"
_INSIDE = "192.168.77.2"
_RULES = (
    "flush ruleset; add table ip router; "
    "add chain ip router outward { type nat hook postrouting priority 100; }; "
    f'add rule ip router outward oifname "eth0" ip saddr {_INSIDE} masquerade random; '
    "add chain ip router inward { type filter hook input priority 0; }; "
    'add rule ip router inward iifname "eth0" ct state != established drop'
)


def hide_behind_nat(cluster: Emulated, host: int) -> None:
    """Gives a host the private address that all such hosts have. Only answers to its own calls reach it."""
    (network,) = re.findall(r"^(\S+/\d+) dev eth0", cluster.output("ip", "route", host=host), re.MULTILINE)
    script = f"ip address replace {_INSIDE}/32 dev lo && ip route replace {network} dev eth0 src {_INSIDE}"
    cluster.output("sh", "-c", f'{script} && nft "$0"', _RULES, host=host)


class TrainHosts:
    """Each host has its options, and keeps its run in `run` on its own disk."""

    def __init__(self, cluster: Emulated, options: Sequence[str]) -> None:
        self.cluster, self._options = cluster, options
        self.processes: dict[int, subprocess.Popen[str]] = {}
        self._lines: list[tuple[float, int, str]] = []

    def _words(self, options: list[str]) -> list[str]:
        return ["train", *options, "--backend", "torch", "--run-dir", "run"]

    def _command(self, host: int) -> list[str]:
        return [sys.executable, "-m", "pushreduce", *self._words(self._options[host].split())]

    def start(self, host: int) -> None:
        variables = {
            **python_path(),
            "PUSHREDUCE_SECRET": SECRET,
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "PYTHONUNBUFFERED": "1",
        }
        command = ["env", *map("=".join, variables.items()), *self._command(host)]
        self.processes[host] = process = self.cluster.start(
            "run", "--host", str(host), "--", *command, cwd=self.cluster.disks
        )
        for stream in (process.stdout, process.stderr):
            threading.Thread(target=self._read, args=(host, stream), daemon=True).start()

    def _read(self, host: int, stream: IO[str]) -> None:
        for line in stream:
            self._lines.append((now := time.monotonic(), host, line))
            print(f"{now:.1f} node{host}: {line}", end="", flush=True)

    def lines_of(self, host: int) -> list[tuple[float, str]]:
        """Returns the lines that a host has printed so far, each after its time."""
        return [(at, line) for at, its_host, line in list(self._lines) if its_host == host]

    def watch(self, until: float) -> None:
        while True:
            for host, process in self.processes.items():
                if process.poll():
                    raise RuntimeError(f"node{host} has ended with exit code {process.returncode}")
            if (left := until - time.monotonic()) <= 0:
                return
            time.sleep(min(left, 1.0))

    def wait_for(self, pattern: str, seconds: float, after: float = 0.0, index: int = 0) -> float:
        """Returns when a host has printed a line that matches, by default the first."""
        deadline = time.monotonic() + seconds
        while not (
            times := [at for at, _, line in list(self._lines) if at > after and re.search(pattern, line)]
        ):
            if time.monotonic() > deadline:
                raise TimeoutError(f"no host has printed {pattern!r}")
            self.watch(time.monotonic() + 0.5)
        return times[index]

    def finish(self, seconds: float) -> list[int]:
        """Waits for the hosts that are running, and returns them."""
        for process in self.processes.values():
            process.wait(seconds)
        self.watch(0.0)
        hosts, self.processes = sorted(self.processes), {}
        return hosts
