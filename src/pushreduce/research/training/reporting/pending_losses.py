"""Fetches losses from the device several at a time, because reading each one would synchronise the CPU with the device.

A loss that is not finite raises an error instead of being passed on to the training loop.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import NotRequired, TypedDict

import torch

from pushreduce.communication.interface.host_copy import LateReads

# The batches also speed up recording and display, because code that runs once per step finds the CPU caches cold.
_INTERVAL_SECONDS = 0.1
_MAX_STEPS = 8
"""A non-finite loss is detected within this many steps, and always before anything is saved. On an accelerator it can
take twice as many, because the losses are copied to the CPU asynchronously.
"""


class StepFacts(TypedDict):
    """The fields of a step's record other than the loss."""

    step: int
    """The number of local steps on this rank, including this one. The count continues when a run is resumed."""
    samples: int
    """This rank's estimate of the global sample count so far."""
    epoch: float
    """`samples` divided by the size of the training set."""
    wall_seconds: float
    """The training time since the run started, including the time before it was resumed."""
    learning_rate: float
    num_samples: int
    """The number of samples that this rank processed in this step."""
    loading_seconds: float
    """The time spent waiting for this step's batches. On a GPU, this and the next four times are the GPU's own."""
    compute_seconds: float
    local_update_seconds: float
    communication_seconds: float
    blocked_seconds: float
    bytes_sent: int
    """The payload bytes sent in this step."""
    bytes_on_wire: int
    """The bytes that have travelled for them. See `Stats.bytes_on_wire`."""
    follows_gap: NotRequired[bool]
    """With --join, the first step after the host has taken over the job's model, whose `samples` may be far ahead."""


class PendingLosses:
    """A queue of steps whose losses have not been fetched from the device yet.

    Args:
        show: Called for every step, in order, with the loss as a float and the step's other fields.
    """

    def __init__(self, show: Callable[[float, StepFacts], None]) -> None:
        self._show = show
        self._losses: list[torch.Tensor] = []
        self._facts: list[StepFacts] = []
        self._reads = LateReads()

    def add(self, loss: torch.Tensor, facts: StepFacts) -> None:
        """Queues a step and its loss, which is a detached scalar tensor. It calls `fetch` when that is due."""
        self._losses.append(loss)
        self._facts.append(facts)
        waited = facts["wall_seconds"] - self._facts[0]["wall_seconds"]
        if len(self._facts) >= _MAX_STEPS or waited >= _INTERVAL_SECONDS:
            self.fetch()

    def fetch(self) -> None:
        """Passes on the losses that have reached the CPU, and starts copying the newer ones.

        Losses from an accelerator are passed on by the next call.

        Raises:
            FloatingPointError: A loss is not finite. The steps before it have been passed on.
        """
        self._reads.read_all()
        if self._facts:
            losses = torch.stack(self._losses)
            pending = self._facts
            self._losses = []
            self._facts = []
            self._reads.add(losses, partial(self._pass_on, pending))

    def fetch_all(self) -> None:
        """Waits for the device and passes on all queued steps.

        Raises:
            FloatingPointError: See `fetch`.
        """
        self.fetch()
        self._reads.read_all()

    def _pass_on(self, pending: list[StepFacts], losses: list[float]) -> None:
        for loss, facts in zip(losses, pending, strict=True):
            if not math.isfinite(loss):
                raise FloatingPointError(f"the loss is {loss} at step {facts['step']}")
            self._show(loss, facts)
