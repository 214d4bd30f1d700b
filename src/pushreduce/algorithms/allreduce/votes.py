"""The small message in which each rank of the drop-in all-reduce says what it is doing, and what follows from it."""

from __future__ import annotations

from array import array
from collections.abc import Callable
from typing import NamedTuple

import torch

from pushreduce.algorithms.base.early_average import Gathered
from pushreduce.communication.interface.communicator import Communicator


class Vote(NamedTuple):
    """A rank's activity in a round. A finishing rank neither averages nor steps."""

    averages: float = 0.0
    steps: float = 0.0
    num_samples: float = 0.0
    holds_mean: float = 0.0
    sampled_norm: float = 0.0
    sampled_sum: float = 0.0
    """The norm and the sum are samples of the rank's mean. They show whether all ranks have changed it in the same way.
    """
    is_edited: float = 0.0
    """Whether the loop has changed the mean other than by unscaling it."""
    changed_buffers: float = 0.0
    buffer_layout: float = 0.0
    """A checksum of the buffers' shapes. A cache may have grown on one rank, and then cannot be copied."""
    learning_rates: float = 0.0
    """The sum over the optimizer's groups."""
    stop_wanted: float = 0.0
    counters: float = 0.0
    """A checksum of the control counters. If it is the same on all ranks, they need not be sent."""
    sent_too_early: float = 0.0
    """Whether a gradient has changed since its bucket was sent."""


class Poll:
    """An all-gather of votes in flight.

    Args:
        gather_async: see `EarlyAverage`. Without it, each rank fills in its row of an all-reduce.
    """

    def __init__(
        self,
        communicator: Communicator,
        name: str,
        own: Vote,
        gather_async: Callable[[str, bytes], Gathered] | None,
    ) -> None:
        self.done: Callable[[], bool]
        self._rows: Callable[[], list[list[float]]]
        if gather_async is not None:
            gathered = gather_async(name, array("d", own).tobytes())
            self.done = gathered.done
            self._rows = lambda: [array("d", each).tolist() for each in gathered.wait()]
        else:
            rows = torch.zeros(communicator.size, len(own), dtype=torch.float64, device="cpu")
            rows[communicator.rank] = torch.tensor(own, dtype=torch.float64, device="cpu")
            handle = communicator.average_async(rows, name)
            self.done, self._rows = handle.done, lambda: (handle.wait() * communicator.size).tolist()

    def wait(self) -> list[Vote]:
        """Returns all votes in rank order. Call it once."""
        return [Vote(*row) for row in self._rows()]


def irregularity(votes: list[Vote]) -> str:
    """Returns why the early mean is wrong for this step. The result is empty if the mean is right or there is none."""
    if any(each.averages for each in votes) and any(each.steps for each in votes):
        return "ranks ran different numbers of backward passes before step()"
    if any(each.holds_mean for each in votes) and len({round(each.num_samples) for each in votes} - {0}) > 1:
        return "ranks gave step() different numbers of samples"
    if samples_differ(votes):
        return "ranks scaled or changed their gradients in different ways before step()"
    return ""


def is_regular(votes: list[Vote]) -> bool:
    return all(each.holds_mean for each in votes) and not irregularity(votes)


def samples_differ(votes: list[Vote]) -> bool:
    norms = [each.sampled_norm for each in votes if each.holds_mean]
    sums = [each.sampled_sum for each in votes if each.holds_mean]
    return bool(norms) and max(max(norms) - min(norms), max(sums) - min(sums)) > 1e-3 * max(norms)


def with_sample(own: Vote, sample: torch.Tensor) -> Vote:
    """Adds a CPU sample of the mean to a vote, which must stay finite because all are read from one average."""
    sample = sample.nan_to_num(0.0, 0.0, 0.0)
    total = float(sample @ torch.arange(len(sample), dtype=sample.dtype, device="cpu").cos())
    return own._replace(sampled_norm=float(sample.norm()), sampled_sum=total)
