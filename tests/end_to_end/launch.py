"""Runs `src/train.py` and other commands as a user would, under mpirun, horovodrun or alone, and returns the output.

The process handling is shared with the experiments (`experiments.harness.jobs`). `run_files.py` reads run directories.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from experiments.harness import jobs, warm_client
from experiments.harness.checkout import PUSHREDUCE, ROOT, TRAIN
from experiments.harness.jobs import (
    TIMEOUT_SECONDS,
    Finished,
    Job,
    environment,
    is_open_mpi,
    python,
)
from experiments.harness.warm_start import with_warm_workers

__all__ = [
    "PUSHREDUCE",
    "ROOT",
    "TRAIN",
    "Finished",
    "Job",
    "environment",
    "is_open_mpi",
    "launched",
    "python",
    "run",
    "run_command",
    "run_under_launcher",
    "start",
    "start_command",
    "with_warm_workers",
]


def launched(num_ranks: int, program: Sequence[str], launcher: str = "mpirun") -> list[str]:
    """Returns the command that runs `program` on `num_ranks` ranks. With mpirun, a single rank runs directly.

    If the program starts warm, so do torchrun and horovodrun, which both import torch.
    """
    command = jobs.launched(num_ranks, program, launcher)
    return _warm_launcher(command) if warm_client.__file__ in program else command


def _warm_launcher(command: list[str]) -> list[str]:
    launcher, *arguments = command
    if launcher in ("torchrun", "horovodrun"):
        return python(str(Path(sys.executable).with_name(launcher)), *arguments, relays_signals=True)
    return command


def run_under_launcher(
    num_ranks: int,
    words: Sequence[str],
    launcher: str,
    *,
    cwd: Path,
    timeout_seconds: float,
    env: Mapping[str, str] | None = None,
) -> Finished:
    """Runs `pushreduce run` with `words` under a launcher, which starts warm, as does the script."""
    command = jobs.launched(num_ranks, [sys.executable, "-m", "pushreduce", "run", *words], launcher)
    variables = with_warm_workers(env or {})
    return run_command(_warm_launcher(command), cwd=cwd, timeout_seconds=timeout_seconds, env=variables)


@contextmanager
def start(
    num_ranks: int,
    arguments: Sequence[str],
    *,
    log: Path,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    is_cold: bool = False,
) -> Iterator[Job]:
    """Starts `src/train.py` with `arguments` and its output in `log`. It is killed when the block ends."""
    program = [str(TRAIN), *arguments]
    command = launched(num_ranks, ["python", *program] if is_cold else python(*program, relays_signals=True))
    with start_command(command, log=log, cwd=cwd, env=env) as job:
        yield job


@contextmanager
def start_command(
    command: Sequence[str], *, log: Path, cwd: Path | None = None, env: Mapping[str, str] | None = None
) -> Iterator[Job]:
    """Starts a command with its output in `log`. It is killed when the block ends."""
    job = Job(command, cwd, env or {}, log)
    try:
        yield job
    finally:
        job.kill()


def run_command(
    command: Sequence[str],
    *,
    cwd: Path,
    timeout_seconds: float = TIMEOUT_SECONDS,
    env: Mapping[str, str] | None = None,
) -> Finished:
    """Runs a command to its end in the directory `cwd`."""
    log = cwd / f".output-{time.monotonic_ns()}"
    job = Job(command, cwd, env or {}, log)
    try:
        return job.finish(timeout_seconds)
    finally:
        job.kill()
        log.unlink()


def run(
    num_ranks: int,
    arguments: Sequence[str],
    *,
    cwd: Path,
    launcher: str = "mpirun",
    timeout_seconds: float = TIMEOUT_SECONDS,
    env: Mapping[str, str] | None = None,
    is_cold: bool = False,
) -> Finished:
    """Runs `src/train.py` with `arguments` on `num_ranks` ranks to its end, in the directory `cwd`."""
    program = [str(TRAIN), *arguments]
    command = launched(num_ranks, ["python", *program] if is_cold else python(*program), launcher)
    return run_command(command, cwd=cwd, timeout_seconds=timeout_seconds, env=env)
