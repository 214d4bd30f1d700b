"""Runs `pushreduce run` on emulated hosts, and reads their results."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from experiments.harness import timing
from experiments.harness.emulated_cluster import Emulated
from experiments.slow_links.train_hosts import TrainHosts

_TIMEOUT_SECONDS = 3600


class RunHosts(TrainHosts):
    """Only node0 is listed."""

    def _words(self, options: list[str]) -> list[str]:
        return ["run", "--hosts", "node0", *options]

    def cut_power(self, host: int) -> None:
        process = self.processes.pop(host)
        self.cluster.kill(host, wipe_disk=True)
        process.wait(60)


def promised_model(output: str) -> str:
    """Returns the model that `auto` has last said the user gets, or "" if the output names none."""
    return ["", *re.findall(r"pushreduce: .*?\byou get (.*)", output)][-1]


def chosen_width(output: str) -> str:
    """Returns the width that `auto` has chosen last, such as "4 bits", or "" if the output names none."""
    widths = re.findall(r"the gradients (?:travel in (\d+) bits|are (?:not|no longer) rounded)", output)
    return f"{widths[-1] or 32} bits" if widths else ""


def on_own_cores(commands: Sequence[str]) -> list[str]:
    """Returns the hosts' commands, each pinned to another core."""
    cores = sorted(os.sched_getaffinity(0))
    return [f"taskset -c {cores[host]} {command}" for host, command in enumerate(commands)]


class _CommandHosts(TrainHosts):
    """Hosts whose options are whole commands."""

    def _command(self, host: int) -> list[str]:
        return self._options[host].split()


@contextmanager
def timed_commands(commands: Sequence[str], link: str) -> Iterator[tuple[TrainHosts, list[float], float]]:
    """Runs one command on each host of a new cluster, whose `link` is given as options of `emulate up`.

    It yields the hosts, the seconds until each has exited, and the time of the start, while the disks still exist.
    """
    cluster = Emulated(f"timed{os.getpid()}")
    hosts = _CommandHosts(cluster, commands)
    numbers = range(len(commands))

    def seconds_to_exit(host: int) -> float:
        hosts.processes[host].wait(_TIMEOUT_SECONDS)
        return timing.now() - start

    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(len(commands)) as pool:
        try:
            cluster.up("--hosts", str(len(commands)), *link.split(), "--private-disks", f"{folder}/disks")
            start = timing.now()
            for host in numbers:
                hosts.start(host)
            seconds = list(pool.map(seconds_to_exit, numbers))
            hosts.finish(_TIMEOUT_SECONDS)
            yield hosts, seconds, start
        finally:
            cluster.remove()
