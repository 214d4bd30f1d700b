"""Says when `auto` should measure and choose again, which is a review, in a job whose ranks all take the same steps."""

from __future__ import annotations

from typing import NamedTuple

from pushreduce.algorithms.auto.facts import NEGLIGIBLE_SECONDS
from pushreduce.algorithms.base.shares import StepTime

_MIN_CHANGE = 0.25
"""A step counts as changed if its computing and waiting together differ by more than this share of its prediction."""
_MIN_CHANGED_STEPS = 10
"""The fewest changed steps in a row that can lead to a review."""
_FIRST_PATIENCE = 4.0
"""The patience before the first review. See `Reviews`."""
_MAX_PATIENCE = 32.0
"""The limit up to which the patience doubles with each review."""
_MIN_MEASURING_SECONDS = 1.0
"""The least time that measuring the link is taken to cost."""
_PATIENCE_OF_PROBES = 6.0
"""The factor on the patience for a probe, which is a review without any sign of a change."""


class Tally(NamedTuple):
    """The running totals of the steps since the last choice or review."""

    seconds: float = 0.0
    """The time of all those steps."""
    changed_seconds: float = 0.0
    """The time of the latest unbroken series of steps that have differed from the prediction."""
    changed_steps: int = 0
    """The number of steps in that series."""


class Reviews:
    """Compares the step times with their prediction, and says when a review of the choice is worth its cost.

    Call `expect` after each choice or review, and `add` after each step. Then read `has_changed` and `may_probe`. Both
    are the same on all ranks, because this class sees only times on which the ranks have agreed.

    A review interrupts the training, so a change must first have lasted for a multiple of the review's duration. That
    multiple is the patience. For example, if a review takes 5 s, the first one needs a change that has lasted for 20 s
    and at least 10 steps, or else 120 s of training. For the second, the times are 40 s and 240 s.
    """

    def __init__(self) -> None:
        self._patience = _FIRST_PATIENCE / 2  # The first call of `expect` doubles it.
        self._expected: StepTime | None = None
        self._measuring_seconds = 0.0
        self._drain_steps = 0
        self._review_seconds = 0.0
        """The estimated time for which a review would interrupt the training."""
        self.tally = Tally()

    def expect(self, step: StepTime, measuring_seconds: float, drain_steps: int) -> None:
        """Sets the prediction for the next steps, starts a new tally, and doubles the patience up to its limit.

        Args:
            step: the predicted time of a step.
            measuring_seconds: the time that a review needs to measure the link.
            drain_steps: the time, in steps, that a review first needs to complete the averages in flight.
        """
        self._expected = step
        self._measuring_seconds = max(measuring_seconds, _MIN_MEASURING_SECONDS)
        self._drain_steps = drain_steps
        self._patience = min(2 * self._patience, _MAX_PATIENCE)
        self.tally = Tally()

    def add(self, step: StepTime | None) -> None:
        """Adds a step to the tally, and updates the estimate of a review's duration. It does nothing before `expect`.

        `step` is None if the ranks exchange no times, and the predicted time is then counted.
        """
        if (expected := self._expected) is None:
            return
        step = step or expected
        step_seconds = sum(step)  # A `StepTime` is the seconds of computing and those of waiting.
        self._review_seconds = self._measuring_seconds + self._drain_steps * step_seconds
        seconds, changed_seconds, changed_steps = self.tally
        difference = abs(step.computing - expected.computing) + abs(step.waiting - expected.waiting)
        is_changed = difference > max(_MIN_CHANGE * sum(expected), NEGLIGIBLE_SECONDS)
        if is_changed:
            self.tally = Tally(seconds + step_seconds, changed_seconds + step_seconds, changed_steps + 1)
        else:
            self.tally = Tally(seconds + step_seconds, changed_seconds=0.0, changed_steps=0)

    @property
    def has_changed(self) -> bool:
        """Whether the step time has differed from the prediction for long enough to justify a review."""
        is_long = self.tally.changed_seconds >= self._patience * self._review_seconds
        return is_long and self.tally.changed_steps >= _MIN_CHANGED_STEPS

    @property
    def may_probe(self) -> bool:
        """Whether the job has trained for so long that a review would cost only a small share of the time.

        Such a probe is the only way to notice that the link has become faster while the steps hide the communication.
        """
        return self.tally.seconds > _PATIENCE_OF_PROBES * self._patience * self._review_seconds
