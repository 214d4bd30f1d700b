"""Reviews `auto`'s choice while ranks divide their batches. `train` and scripts drain and switch in their own ways."""

from __future__ import annotations

import math
from collections.abc import Callable

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, MAX_BLOCKED_SHARE, Candidate, is_lean
from pushreduce.algorithms.auto.choice import Choice, Chooser
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.auto.memory import held_copies
from pushreduce.algorithms.auto.review import Reviews
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.shares import Shares, StepTime
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.engine.switching import NUM_MOMENTS

_NOISE = 1.15
"""A review keeps a choice that it would make for steps that are longer or shorter by this factor."""


class Reviewer:
    """Watches the steps of a choice, and of those that it finds later."""

    def __init__(self, chooser: Chooser, choice: Choice) -> None:
        self._chooser = chooser
        self.reviews = Reviews()
        self._num_steps_left = math.inf
        self._has_changed = False
        self._watch(choice.candidate, choice.step)

    def _watch(self, candidate: Candidate, step: StepTime | None) -> None:
        self._candidate = candidate
        self.is_due = False
        if step is not None:  # A drain sends about what the link carries in one period and one step.
            self.reviews.expect(step, self._chooser.measuring_seconds, candidate.period + 1)

    def count_step(self, shares: Shares, num_steps: int) -> None:
        """Sets `is_due`, after the same step on all ranks."""
        reviews = self.reviews
        reviews.add(_recent_step(shares))
        length = (self._chooser.job or Job()).num_steps
        # A job of unknown length is expected to go on for as long as it has run.
        self._num_steps_left = num_steps if math.isinf(length) else length - num_steps
        self._has_changed = reviews.has_changed and self._num_steps_left >= reviews.tally.changed_steps
        may_improve = self._candidate is not ALL_REDUCE and self._num_steps_left >= num_steps
        self.is_due = self._has_changed or (reviews.may_probe and may_improve)

    def better_choice(
        self, drained: Algorithm, shares: Shares, choose: Callable[[float], Choice]
    ) -> Choice | None:
        """Measures the link, and returns a choice to which the caller must then switch. It is collective.

        Args:
            choose: Returns the choice for steps that take this many times as long as the latest.
        """
        ranks = drained.communicator
        self._chooser.is_review = True
        with account_of(ranks).during("measurement"):
            # A step since the last choice may have had a higher peak of memory.
            held = held_copies(self._candidate.algorithm, self._candidate.settings)
            self._chooser.measure(has_trained=True, held=held)
            self._chooser.time_link(keeps_faster=not self._has_changed)
            self._num_steps_left = min(ranks.allgather(self._num_steps_left))
        best = choose(1.0)
        plausible = {each.candidate.options for each in (best, choose(_NOISE), choose(1 / _NOISE))}
        if self._candidate.options in plausible or not self._may_switch(drained, shares, best):
            self._watch(self._candidate, _recent_step(shares) or best.step)
            return None
        self._watch(best.candidate, best.step)
        return best

    def _may_switch(self, algorithm: Algorithm, shares: Shares, choice: Choice) -> bool:
        """Returns whether the optimizer's state can follow. After local steps, only that of rank 0 can be shared."""
        if algorithm.replicas_are_identical:
            return True
        if is_lean(choice.candidate.settings):  # Beside an only worker, the others' states are outdated.
            return "only_worker" not in self._candidate.settings
        assert choice.link is not None
        seconds = choice.link.average_seconds(NUM_MOMENTS * algorithm.parameters.num_elements)
        seconds_left = self._num_steps_left * sum(choice.step or ())
        return shares.recent_shares[0] > 0 and seconds <= MAX_BLOCKED_SHARE * seconds_left


def _recent_step(shares: Shares) -> StepTime | None:
    return shares.recent_step if shares.follow_speeds else None
