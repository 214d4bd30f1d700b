"""Runs one rank per emulated host, and stores the rows that they measure as soon as they arrive."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from experiments.harness import emulated_cluster
from experiments.harness.checkout import python_path
from experiments.harness.jobs import environment

_MARK = "rows: "
_SILENCE_SECONDS = 900.0
"""A job that prints nothing for this long is taken to hang."""
_END_SECONDS = 30.0


def run(
    hostfile: Path, program: Sequence[str], variables: Mapping[str, str]
) -> Iterator[list[dict[str, Any]]]:
    """Runs Python with the arguments `program` on all hosts, and yields what the ranks pass to `report`.

    The ranks get the environment `variables`. The job ends with this generator.

    Raises:
        ValueError: if the job fails. Its other output has then been printed.
    """
    cluster = hostfile.parent.name
    *launch, python = emulated_cluster.on_all_hosts(cluster, hostfile, [])
    variables = {**variables, **python_path(), "MASTER_ADDR": "node0", "GLOO_SOCKET_IFNAME": "eth0"}
    command = [*launch, "env", *(f"{name}={value}" for name, value in variables.items()), python, *program]
    with subprocess.Popen(
        command, env=environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            while line := _next_line(process, cluster):
                if line.startswith(_MARK):
                    yield json.loads(line.removeprefix(_MARK))
                else:
                    print(line, end="", flush=True)
            if process.wait() != 0:
                raise ValueError(f"the job ended with exit code {process.returncode}: see its output above")
        finally:
            process.terminate()  # The emulator then ends the processes that it started.
            try:
                process.wait(_END_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()


def report(rows: Sequence[Mapping[str, Any]]) -> None:
    """Passes rows from a rank to the caller of `run`."""
    print(_MARK + json.dumps(rows), flush=True)


def measure(
    hostfile: Path, module: str, job: Mapping[str, Any], variables: Mapping[str, str]
) -> Iterator[list[dict[str, Any]]]:
    """Like `run`, but for a module that creates a `Rank`, which gives it `job` and a core."""
    with tempfile.TemporaryDirectory() as directory:
        place = {
            "cluster": hostfile.parent.name,
            "directory": directory,
            "size": len(hostfile.read_text().splitlines()),
            "cores": sorted(os.sched_getaffinity(0)),
        }
        yield from run(hostfile, ["-m", module, json.dumps([place, job])], variables)


def _next_line(process: subprocess.Popen[str], cluster: str) -> str:
    assert process.stdout is not None
    timer = threading.Timer(_SILENCE_SECONDS, emulated_cluster.take_down, [cluster])
    timer.start()
    try:
        return process.stdout.readline()
    finally:
        timer.cancel()


class Rank:
    """One rank of a job that `measure` has started. The constructor pins the process to its core."""

    def __init__(self) -> None:
        from torch.distributed import FileStore

        place, self.job = json.loads(sys.argv[1])
        self.cluster, self.size, self.directory = place["cluster"], place["size"], Path(place["directory"])
        self.number = int(socket.gethostname().removeprefix("node"))
        for thread in os.listdir("/proc/self/task"):
            os.sched_setaffinity(int(thread), [place["cores"][self.number % len(place["cores"])]])
        self._store = FileStore(str(self.directory / "ranks"), -1)
        self._store.set_timeout(timedelta(seconds=_SILENCE_SECONDS))
        self._num_gathers = 0

    def allgather(self, value: Any = None) -> list[Any]:
        """Returns every rank's value. It goes through a file, so it uses neither the links nor a backend."""
        self._num_gathers += 1
        self._store.set(f"{self._num_gathers}.{self.number}", json.dumps(value))
        return [json.loads(self._store.get(f"{self._num_gathers}.{rank}")) for rank in range(self.size)]

    def start_gloo(self) -> None:
        """Starts torch.distributed's default process group, on which DDP runs."""
        from torch.distributed import init_process_group

        place = f"file://{self.directory}/gloo"
        init_process_group("gloo", init_method=place, rank=self.number, world_size=self.size)

    def link_bytes(self) -> int:
        """Returns the bytes that this host's link has sent so far."""
        return emulated_cluster.sent_by(self.cluster, self.number).num_bytes

    def report(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Passes rank 0's rows to the caller of `measure`."""
        if self.number == 0:
            report(rows)
