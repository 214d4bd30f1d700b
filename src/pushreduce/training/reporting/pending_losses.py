"""Losses that are still on the device: reading one would make the processor wait for all that it has asked for.

Owns when they are fetched, many at once, and that none that is not finite is passed on. What is done with them is the
loop's.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypedDict

import torch

from pushreduce.communication.interface.host_copy import HostCopy

_INTERVAL_SECONDS = 0.1
_MAX_STEPS = 8
"""A loss that is not finite is found so many steps later at most, and before anything is saved; on an accelerator twice
as many, since its losses come to the processor while it computes on."""


class StepFacts(TypedDict):
    """What a record of a step has beside its loss."""

    step: int
    """Local steps of this rank so far, this one included; continues over resumed runs."""
    samples: int
    """Global samples so far, as this rank knows them."""
    epoch: float
    """`samples` in passes over the training set."""
    wall_seconds: float
    """Since the run began, earlier processes of a resumed run included."""
    learning_rate: float
    num_samples: int
    """This rank's, of this step."""
    loading_seconds: float
    """Spent waiting for this step's batches."""
    compute_seconds: float
    local_update_seconds: float
    communication_seconds: float
    blocked_seconds: float
    bytes_sent: int
    """Payload of this step."""


class PendingLosses:
    """Steps in their order, until their losses are fetched.

    Args:
        show: called for every step with its loss, a number, in order.
    """

    def __init__(self, show: Callable[[float, StepFacts], None]) -> None:
        self._show = show
        self._losses: list[torch.Tensor] = []
        self._facts: list[StepFacts] = []
        self._in_flight: tuple[HostCopy, list[StepFacts]] | None = None

    def add(self, loss: torch.Tensor, facts: StepFacts) -> None:
        """Takes note of a step and its loss, a detached scalar; does not wait for the device."""
        self._losses.append(loss)
        self._facts.append(facts)

    @property
    def are_due(self) -> bool:
        """Whether it is time to fetch."""
        if not self._facts:
            return False
        waited = self._facts[-1]["wall_seconds"] - self._facts[0]["wall_seconds"]
        return len(self._facts) >= _MAX_STEPS or waited >= _INTERVAL_SECONDS

    def fetch(self) -> None:
        """Hands on what has come to the processor; an accelerator's newest losses set out, and are there next time.

        Raises:
            FloatingPointError: a loss is not finite; the steps before it have been handed on.
        """
        self._hand_on()
        if not self._facts:
            return
        self._in_flight = HostCopy(torch.stack(self._losses)), self._facts
        self._losses, self._facts = [], []
        if not self._in_flight[0].is_in_flight:
            self._hand_on()

    def fetch_all(self) -> None:
        """Hands on every step so far; waits for the device.

        Raises:
            FloatingPointError: as `fetch`.
        """
        self.fetch()
        self._hand_on()

    def _hand_on(self) -> None:
        if self._in_flight is None:
            return
        (losses, pending), self._in_flight = self._in_flight, None
        for loss, facts in zip(losses.wait().tolist(), pending, strict=True):
            if not math.isfinite(loss):
                raise FloatingPointError(f"the loss is {loss} at step {facts['step']}")
            self._show(loss, facts)
