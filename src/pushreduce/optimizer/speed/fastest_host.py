"""Finds out whether a job with divided batches is slower than its fastest host, which then trains alone."""

from __future__ import annotations

from pushreduce.algorithms.auto.facts import NEGLIGIBLE_SECONDS
from pushreduce.algorithms.auto.options import TOLERANCE
from pushreduce.algorithms.base.shares import Shares, Stepper, StepTime
from pushreduce.optimizer.speed.widths import bit_chooser_of

_NUM_STALE_TIMINGS = 2
"""The timings that still arrive from steps before a change of the width."""
_MIN_LOSING_TIMINGS = 3
"""The timings in a row that must show a loss, so that a single stall decides nothing."""
_MIN_LOST_SECONDS = 5.0
_MAX_CREDIT_SECONDS = 600.0


class FastestHostWatch:
    """Compares a job's steps with those of its fastest host. It does not communicate, and is the same on all ranks.

    The other hosts never return once one trains alone. So the job must first have lost all the time that it had saved
    with them, or ten minutes of it, and a few seconds more. A congestion that passes then changes nothing.
    """

    def __init__(self) -> None:
        self.credit_seconds = 0.0
        """The time that the job has saved over its fastest host. It is negative if the job has lost time."""
        self._bits: int | None = None
        self._step: StepTime | None = None
        self._num_stale = 0
        self._num_losing = 0
        self._has_reported = False

    @property
    def losing_step(self) -> StepTime | None:
        """The latest times if the fastest host should train alone, and otherwise None."""
        has_lost = self._num_losing >= _MIN_LOSING_TIMINGS and self.credit_seconds < -_MIN_LOST_SECONDS
        return self._step if has_lost else None

    def take_losing_step(self) -> StepTime | None:
        """Returns `losing_step`, but only once, because deciding on it takes a measurement."""
        step = None if self._has_reported else self.losing_step
        self._has_reported |= step is not None
        return step

    def add_step(self, algorithm: Stepper, shares: Shares) -> None:
        """Counts a step. Call it on all ranks, after `shares.end_step`."""
        chooser = bit_chooser_of(algorithm)
        step = shares.recent_step
        if chooser is None or step is None or shares.least:  # With `least`, every rank must compute.
            self._num_losing = 0
            return
        is_new_timing = step is not self._step
        self._step = step
        if self._bits not in (None, chooser.bits):
            self._num_stale = _NUM_STALE_TIMINGS + 1
            self._num_losing = 0
        elif is_new_timing and self._num_stale:
            self._num_stale -= 1
        self._bits = chooser.bits
        if self._num_stale or chooser.settled is None or chooser.settled.bits != chooser.bits:
            return
        saved_seconds = TOLERANCE * step.alone + NEGLIGIBLE_SECONDS - step.together
        self.credit_seconds = min(self.credit_seconds + saved_seconds, _MAX_CREDIT_SECONDS)
        self._num_losing = self._num_losing + is_new_timing if saved_seconds < 0 else 0
