"""Waiting in real time. Every wait polls, so that signal handlers can run and an exiting rank is noticed."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from datetime import timedelta
from typing import NoReturn

import torch

from pushreduce.communication.interface.clock import WallClock
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import RankEndedError, TimeLimitError
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.observer import RealObserver

FOREVER = timedelta(days=3650)
"""The timeout of every transfer. A lost rank is detected by other means, and a slow link may take any time."""

_SHORTEST_PAUSE_SECONDS = 20e-6
_LONGEST_PAUSE_SECONDS = 1e-3  # This is Horovod's cycle time, so faster polling finds nothing new.
_PAUSE_SHARE = 1 / 8
"""The pause between polls as a fraction of the time waited so far. It bounds how late a completion is noticed."""
_FIRST_EXIT_CHECK_SECONDS = 1.0  # Most waits are shorter and never pay for this check.
_STALL_SECONDS = 1.0  # A longer pause between polls means that the process could not run.

stalled_seconds = 0.0
"""The part of this process's waiting time that no time limit counts: it could not run, or the wait `is_excused`."""
is_excused: Callable[[], bool] = bool
"""Returns whether the other ranks have a reason to be late, as while a checkpoint is copied."""


class SingleRankHandle:
    """The handle for a job with a single rank. It is complete from the start."""

    def __init__(self, mean: torch.Tensor) -> None:
        self._mean = mean

    def done(self) -> bool:
        return True

    def wait(self) -> torch.Tensor:
        return self._mean


class RealCommunicator(Communicator):
    """What the communicators of both real backends share: the clock, the names in flight, and the end of the job."""

    is_real = True

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.clock = WallClock()
        self._outstanding: set[str] = set()

    @property
    def stood_still_seconds(self) -> float:  # type: ignore[override]
        return stalled_seconds

    def open_observer(self) -> RealObserver:
        return RealObserver(self)

    def at_end(self, left_undone: Callable[[], str]) -> None:
        shutdown.at_end(left_undone)

    def abort(self, message: str, exit_code: int = 1) -> NoReturn:
        shutdown.abort(message, exit_code)

    def _claim(self, name: str) -> None:
        if name in self._outstanding:
            raise RuntimeError(f"'{name}' is already in flight: wait for it before you start it again")
        self._outstanding.add(name)


def wait_until(
    predicate: Callable[[], bool],
    timeout_seconds: float = math.inf,
    pause_for: Callable[[float], object] = time.sleep,
    long_pause_seconds: float = 0.0,
) -> bool:
    """Implements `Communicator.wait_until`.

    Args:
        pause_for: takes a number of seconds, and may return earlier.
        long_pause_seconds: what the pause between polls may grow to, if that is more than usual.
    """
    global stalled_seconds
    longest_pause = max(_LONGEST_PAUSE_SECONDS, long_pause_seconds)
    start = time.perf_counter()
    deadline = start + timeout_seconds
    next_exit_check = start + _FIRST_EXIT_CHECK_SECONDS
    has_exiting_rank = has_reported = False
    while not (is_true := predicate()):
        now = time.perf_counter()
        if now >= deadline:
            break
        if now >= next_exit_check:
            if has_exiting_rank:  # Its last messages have had time to arrive.
                has_reported = shutdown.report_blocked()
                if not has_reported:
                    raise RankEndedError(
                        "another rank has ended while this one waits for it: look for the first error in the other "
                        "ranks' output"
                    )
            has_exiting_rank = shutdown.has_exiting_rank()
            next_exit_check = now + shutdown.exit_patience_seconds()
        pause = _PAUSE_SHARE * (now - start)
        pause_for(min(max(pause, _SHORTEST_PAUSE_SECONDS), longest_pause))
        if (paused := time.perf_counter() - now) > _STALL_SECONDS or is_excused():
            stalled_seconds += paused
    if has_reported:
        shutdown.report_unblocked()
    return is_true


def waited_too_long(rank: int, limit_seconds: float, variable: str) -> TimeLimitError:
    """Returns the error for an average that the other ranks have not joined within the limit that `variable` sets."""
    return TimeLimitError(
        f"rank {rank} has waited more than {limit_seconds} s for the other ranks: if one of them works alone for "
        f"that long, for example to evaluate or save, raise {variable} (0 means no limit)"
    )
