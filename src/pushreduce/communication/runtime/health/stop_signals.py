"""Turns stop signals into a flag for the training loop, and aborts the job if the loop does not stop in time."""

from __future__ import annotations

import errno
import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn, TextIO

from pushreduce.communication.runtime import backend
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import has_agent, this_launch


class _Output:
    """A standard stream that discards its text once the terminal has closed, so that the run can still be saved.

    A signal handler could not redirect the stream in time, because writes fail before a launcher forwards SIGHUP.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        self._attempt(lambda: self._stream.write(text))
        return len(text)

    def flush(self) -> None:
        self._attempt(self._stream.flush)

    def _attempt(self, write: Callable[[], object]) -> None:
        try:
            write()
        except OSError as error:
            if error.errno not in (errno.EIO, errno.EPIPE):
                raise
            with open(os.devnull, "wb") as nowhere:
                os.dup2(nowhere.fileno(), self._stream.fileno())
            if error.errno == errno.EPIPE:  # A reader such as tee or ssh has gone, and no signal may follow.
                signal.raise_signal(signal.SIGHUP)


def _abort_as_rank(message: str, exit_code: int) -> NoReturn:
    shutdown.abort(f"rank {backend.current().rank()}: {message}", exit_code)


def install_signal_flag(
    grace_seconds: float, abort_job: Callable[[str, int], object] = _abort_as_rank
) -> Callable[[], int | None]:
    """Handles SIGTERM, SIGUSR1, SIGINT and SIGHUP, and returns a function that gives the first signal or None.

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
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # Under nohup, the run goes on.
        signal.signal(signal.SIGHUP, handle_signal)
    if has_agent():
        client().stop_together = lambda: os.kill(os.getpid(), signal.SIGTERM)
    sys.stdout, sys.stderr = _Output(sys.stdout), _Output(sys.stderr)

    def first_signal() -> int | None:
        if not received and launcher not in (None, os.getppid()):
            signal.raise_signal(signal.SIGTERM)
        return received[0] if received else None

    return first_signal
