"""Turns stop signals into a flag for the training loop, and aborts the job if the loop does not stop in time."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import NoReturn

from pushreduce.communication.runtime import backend
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import this_launch


def _abort_as_rank(message: str, exit_code: int) -> NoReturn:
    shutdown.abort(f"rank {backend.current().rank()}: {message}", exit_code)


def install_signal_flag(
    grace_seconds: float, abort_job: Callable[[str, int], object] = _abort_as_rank
) -> Callable[[], int | None]:
    """Installs handlers for SIGTERM, SIGUSR1 and SIGINT, and returns a function that gives the first signal or None.

    SIGUSR1 is included because Open MPI's mpirun forwards it without killing the ranks, which `pushreduce launch`
    relies on, and because Slurm is often configured to send it. If the process is still running `grace_seconds` after
    the first signal, or on a second SIGINT, `abort_job(message, 128 + signal number)` aborts the job.

    The exit of the launcher process that started this rank counts as SIGTERM. Otherwise the ranks would keep running
    out of the reach of signals, and their output would fill a pipe that no process reads.
    """
    received: list[int] = []
    launcher = os.getppid() if this_launch().variable else None

    def give_up(number: int, why: str) -> None:
        abort_job(f"{why}; the newest complete checkpoint is intact", 128 + number)

    def handle_signal(number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGINT and signal.SIGINT in received:
            give_up(number, "interrupted twice, aborting")
        if not received:
            why = f"still running {grace_seconds:g} s after signal {number} (--grace-seconds), aborting"
            timer = threading.Timer(grace_seconds, give_up, (number, why))
            timer.daemon = True
            timer.start()
        received.append(number)

    for signal_number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT):
        signal.signal(signal_number, handle_signal)

    def first_signal() -> int | None:
        if not received and launcher not in (None, os.getppid()):
            signal.raise_signal(signal.SIGTERM)
        return received[0] if received else None

    return first_signal
