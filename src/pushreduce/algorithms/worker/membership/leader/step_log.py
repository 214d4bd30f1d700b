"""The steps of one host that the shared model does not wholly contain yet."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.streaming.fragment import Offer


class Step(NamedTuple):
    number: int
    num_samples: int
    batches: Sequence[int]


class StepLog:
    """The uncommitted steps, from which it makes an offer for each fragment in turn."""

    def __init__(self, rule: StreamingLocalSGD) -> None:
        self._rule = rule
        self.num_samples = 0
        """The samples of all steps that this process has taken."""
        self._rates = [0.0] * len(rule.fragments)
        """The highest learning rate since each fragment was offered."""
        self.restart(step=0, round_number=0)

    def restart(self, step: int, round_number: int) -> None:
        """Drops all steps, and continues with the fragment of that round."""
        self.used_batches: list[int] = []
        """The batches of the coming step. The caller adds them."""
        self.pending: deque[Step] = deque()
        """The steps that have not been offered for every fragment."""
        self.offered: list[Step] = []
        """The steps that are committed with the last offer."""
        self.step_of_last_offer = step
        self.gained_steps = Counter[int]()
        """The steps of other hosts that the rounds of a group have added to each fragment's change."""
        self._next_index = round_number % len(self._rule.fragments)

    @property
    def pending_samples(self) -> int:
        return sum(step.num_samples for step in self.pending)

    def add(self, step: int, num_samples: int = 0, rate: float = 0.0) -> None:
        """Logs a step on `used_batches`. Without samples, it only marks those batches as used."""
        self.num_samples += num_samples
        self._rates = [max(highest, rate) for highest in self._rates]
        if num_samples or self.used_batches:
            self.pending.append(Step(step, num_samples, self.used_batches))
            self.used_batches = []

    def next_offer(self, step: int) -> tuple[int, Offer | None, dict[str, Any]]:
        """Returns the index of the next fragment, its offer and its counts, as in a `Contribution`."""
        rule = self._rule
        index = self._next_index
        self._next_index = (index + 1) % len(rule.fragments)
        self.step_of_last_offer = step
        num_steps = rule.unsent_steps[rule.fragments[index]]
        counts: dict[str, Any] = {
            "num_steps": num_steps,
            "num_samples": sum(
                logged.num_samples for logged in self.pending if logged.number > step - num_steps
            ),
            "learning_rate": self._rates[index],
        }
        self._rates[index] = 0.0
        offer = None
        if num_steps:
            offer = rule.offer(rule.fragments[index])
            counts["is_grouped"] = index in self.gained_steps
            counts["num_steps"] += self.gained_steps.pop(index, 0)
        self.offered = []
        while self.pending and self.pending[0].number <= step - max(rule.unsent_steps.values()):
            self.offered.append(self.pending.popleft())
        counts["committed_samples"] = sum(logged.num_samples for logged in self.offered)
        counts["committed_batches"] = [batch for logged in self.offered for batch in logged.batches]
        counts["uncommitted_samples"] = self.pending_samples
        return index, offer, counts
