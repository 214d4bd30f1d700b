"""Starts the real runs into which faults are injected, finds their processes, and replays them against the oracle."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from experiments.harness.checkout import PUSHREDUCE, TRAIN
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.jobs import Job, is_open_mpi, python
from pushreduce.research.cluster.emulated.plan import MARK
from pushreduce.research.cluster.supervisor import checkpoints

FOLDER = Path(__file__).resolve().parent

START_SECONDS = 300.0


class BrokenPromiseError(Exception):
    """A promised behaviour did not occur. The message is one line."""


def promise(is_kept: object, what: str) -> None:
    if not is_kept:
        raise BrokenPromiseError(what)


def ranks_of(folder: Path) -> dict[int, psutil.Process]:
    """Returns the processes that write a run's metrics, by rank, after a cold or warm start on any emulated host."""
    found: dict[int, psutil.Process] = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            for file in process.open_files():
                match = re.fullmatch(re.escape(f"{folder}/run/metrics.rank") + r"(\d+)\.jsonl", file.path)
                if match:  # Data loader processes are younger than their rank.
                    found[int(match[1])] = min(
                        process, found.get(int(match[1]), process), key=lambda each: each.create_time()
                    )
    return found


def newest_checkpoint(folder: Path) -> Path | None:
    names = checkpoints(folder / "run")
    return folder / "run" / "checkpoints" / names[-1] if names else None


def check_replay(folder: Path) -> None:
    replay = subprocess.run(
        python(str(PUSHREDUCE), "replay", "run"), cwd=folder, capture_output=True, text=True
    )
    promise(replay.returncode == 0, f"the oracle disagrees: {replay.stdout[-200:]}{replay.stderr[-200:]}")


@contextmanager
def started(command: list[str], folder: Path) -> Iterator[Job]:
    job = Job(command, folder, {"PWD": str(folder)}, folder / "log")
    try:
        yield job
    finally:
        job.kill()


@contextmanager
def on_two_hosts(options: list[str], folder: Path) -> Iterator[tuple[Emulated, Job]]:
    """Starts a run on two emulated hosts, and yields it once it has saved a checkpoint."""
    cluster = Emulated("reliability")
    cluster.up("--hosts", "2", "--rate", "100mbit")
    try:
        hosts = ["-machinefile", f"{cluster.directory}/machinefile"]
        if is_open_mpi():
            hosts = ["--hostfile", f"{cluster.directory}/hostfile"]
        run = [
            str(PUSHREDUCE),
            "emulate",
            "run",
            "--name",
            cluster.name,
            "--",
            *("env", "-u", MARK),  # Otherwise the cluster would clean up the job's leftovers.
            "mpirun",
            "-np",
            "2",
        ]
        command = [*run, *hosts, "python", str(TRAIN), *options]
        with started(command, folder) as job:
            job.wait_until(lambda: newest_checkpoint(folder) is not None, START_SECONDS)
            yield cluster, job
    finally:
        cluster.remove()
