"""A signal asks for a stop: a flag that the training loop reads, and what happens where nobody reads it in time."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import NoReturn

from pushreduce.communication.mpi.health import shutdown
from pushreduce.communication.mpi.startup import mpi_start


def _abort_as_rank(message: str, exit_code: int) -> NoReturn:
    shutdown.abort(f"rank {mpi_start.rank_without_horovod()}: {message}", exit_code)


def install_signal_flag(
    grace_seconds: float, abort_job: Callable[[str, int], object] = _abort_as_rank
) -> Callable[[], int | None]:
    """SIGTERM, SIGUSR1 and SIGINT set a flag from now on; returns its reader: the first's number, or None.

    SIGUSR1, because Open MPI's mpirun passes it on without killing (`scripts/launch` makes use of that), and
    Slurm is often told to send it. Where the process has not ended `grace_seconds` after the first signal, or on a
    second SIGINT, the job is aborted with exit code 128 + the signal's number, by `abort_job(message, exit code)`.

    The end of the launcher's process that has started this one counts as SIGTERM: without it ranks would go on, but no
    signal reaches them any more, and what they say fills a pipe that nobody empties.
    """
    received: list[int] = []
    launcher = os.getppid() if mpi_start.read_launch().variable else None

    def give_up(number: int, why: str) -> None:
        abort_job(f"{why}; the newest complete checkpoint is intact", 128 + number)

    def note(number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGINT and signal.SIGINT in received:
            give_up(number, "interrupted twice, aborting")
        if not received:
            why = f"not ended {grace_seconds:g} s after signal {number} (--grace-seconds), aborting"
            timer = threading.Timer(grace_seconds, give_up, (number, why))
            timer.daemon = True
            timer.start()
        received.append(number)

    for signal_number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT):
        signal.signal(signal_number, note)

    def first() -> int | None:
        if not received and launcher not in (None, os.getppid()):
            signal.raise_signal(signal.SIGTERM)
        return received[0] if received else None

    return first
