"""Says when `auto` should measure and choose again, in a job whose ranks all take the same steps."""

from __future__ import annotations

from typing import NamedTuple

from pushreduce.algorithms.auto.facts import NEGLIGIBLE_SECONDS
from pushreduce.algorithms.base.shares import StepTime

_MIN_CHANGE = 0.25
"""The share of a step by which its computing and waiting must together differ from what was expected."""
_MIN_CHANGED_STEPS = 10
_FIRST_PATIENCE = 4.0
_MAX_PATIENCE = 32.0
"""A change must last this many times as long as a review takes. That doubles with each review, up to the maximum."""
_MIN_MEASURING_SECONDS = 1.0
_PATIENCE_OF_PROBES = 6.0
"""Without any sign of a change, a review comes this many times as late."""


class Tally(NamedTuple):
    """The time of all steps since the last choice, and the latest steps in a row that have differed from it."""

    seconds: float = 0.0
    changed_seconds: float = 0.0
    changed_steps: int = 0


class Reviews:
    """Its answers are the same on all ranks, because it sees only times on which they have agreed."""

    def __init__(self) -> None:
        self._patience = _FIRST_PATIENCE / 2
        self._expected: StepTime | None = None
        self._measuring_seconds = 0.0
        self._drain_steps = 0
        self._review_seconds = 0.0
        self.tally = Tally()

    def expect(self, step: StepTime, measuring_seconds: float, drain_steps: int) -> None:
        """Starts to watch the steps of a choice. The further arguments are the costs of a review."""
        self._expected = step
        self._measuring_seconds = max(measuring_seconds, _MIN_MEASURING_SECONDS)
        self._drain_steps = drain_steps
        self._patience = min(2 * self._patience, _MAX_PATIENCE)
        self.tally = Tally()

    def add(self, step: StepTime | None) -> None:
        """Counts a step, with the latest times if the ranks exchange any."""
        if (expected := self._expected) is None:
            return
        step = step or expected
        self._review_seconds = self._measuring_seconds + self._drain_steps * sum(step)
        seconds, changed_seconds, changed_steps = self.tally
        difference = abs(step.computing - expected.computing) + abs(step.waiting - expected.waiting)
        if difference > max(_MIN_CHANGE * sum(expected), NEGLIGIBLE_SECONDS):
            self.tally = Tally(seconds + sum(step), changed_seconds + sum(step), changed_steps + 1)
        else:
            self.tally = Tally(seconds + sum(step))

    @property
    def has_changed(self) -> bool:
        """Whether the steps have taken another time for good."""
        is_long = self.tally.changed_seconds >= self._patience * self._review_seconds
        return is_long and self.tally.changed_steps >= _MIN_CHANGED_STEPS

    @property
    def may_probe(self) -> bool:
        """Whether a review would cost only a small share of the time. No step shows that a hidden link has improved."""
        return self.tally.seconds > _PATIENCE_OF_PROBES * self._patience * self._review_seconds
