"""A worker as oracles see it that exchanges weights with others while it goes on: one exchange after another.

Owns the rules that all such traces keep. What is exchanged, and with whom, is the oracle's. As `global_view.py`, it
shares no code with the pages, and must not.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass, field

import numpy as np

from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector, reject


@dataclass
class TracedWorker:
    rank: int
    x: Vector
    """Its parameters, float64 [d]; never changed in place."""
    rule: Rule
    for_steps: int
    """That an exchange may be under way; then it is waited for."""
    num_steps: int = 0
    num_exchanges: int = 0
    """That are over."""
    steps_since: int = 0
    """The exchange under way, or the last one, began."""
    sent: Vector | None = None
    """x where the exchange under way began."""
    received: Vector = field(default_factory=lambda: np.empty(0))
    """What it has brought, by elements: NaN where it has not come to them."""

    def step(self, event: Event, gradient: Gradient) -> None:
        """The next local step: the optimizer's, with the gradient at x."""
        if event["step"] != self.num_steps:
            reject(self.rank, event, f"this is the rank's step {self.num_steps}")
        g = gradient(self.rank, self.num_steps, self.x.copy())
        self.x = self.rule.update(self.x, g, event["learning_rate"])
        self.num_steps += 1
        self.steps_since += 1

    def begin(self, event: Event, number: int) -> None:
        """The exchange of that number: s <- x"""
        if self.sent is not None or number != self.num_exchanges:
            reject(self.rank, event, f"the rank's {self.num_exchanges} is next, or under way")
        self.sent, self.received = self.x.copy(), np.full_like(self.x, np.nan)
        self.steps_since = 0

    def sent_for(self, event: Event, first: int, end: int) -> Vector:
        """s of elements `first` to `end` - 1, which the exchange under way is to change by `event`."""
        if self.sent is None or not np.isnan(self.received[first:end]).all():
            reject(self.rank, event, "no exchange is under way, or it has changed these elements already")
        return self.sent[first:end]

    def all_received(self, event: Event) -> Vector:
        """What the exchange has brought, which `event` needs whole."""
        if np.isnan(self.received).any():
            reject(self.rank, event, "it has not changed all elements")
        return self.received

    def sent_in(self, event: Event, number: int) -> Vector:
        """s of the exchange of that number, which `event` ends."""
        if self.sent is None or number != self.num_exchanges:
            reject(self.rank, event, "the rank has no such exchange under way")
        if self.steps_since > self.for_steps:
            reject(self.rank, event, f"after {self.for_steps} steps it is waited for")
        return self.sent

    def end(self, moved: Vector | float) -> None:
        """x <- x + `moved`: what the exchange has brought, whatever x has become since."""
        self.x = self.x + moved
        self.sent = None
        self.num_exchanges += 1


def workers_at(x0: Vector, num_ranks: int, rule: Rule, *, for_steps: int) -> list[TracedWorker]:
    """One a rank, all at `x0`, each with a copy of the rule; `for_steps` as above."""
    x0 = x0.astype(np.float64)
    return [TracedWorker(rank, x0, copy.deepcopy(rule), for_steps) for rank in range(num_ranks)]
