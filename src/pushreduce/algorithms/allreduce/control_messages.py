"""The one control message that each rank of all-reduce SGD sends in a round, and what follows from those of all ranks.

It holds the control counters, which are summed. If the ranks act like DDP, it also holds the rank's `Vote`.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Callable
from functools import reduce
from typing import NamedTuple

import numpy as np
import torch

from pushreduce.algorithms.base.early_average import Gathered
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle

_NUM_COUNTS = 5
_NOT_FINITE = 1e100
"""Stands for NaN or infinity in a sample. It must differ from any value with which a script might replace those."""


class Vote(NamedTuple):
    """A rank's activity in a round. A finishing rank neither averages nor steps."""

    averages: float = 0.0
    steps: float = 0.0
    num_samples: float = 0.0
    """The samples of the rank's step. A rank that averages has some only if it announces that step."""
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
    sent_too_early: float = 0.0
    """Whether a gradient has changed since its bucket was sent."""


class Round(NamedTuple):
    """What every rank knows of a round once the control messages have arrived."""

    squared_samples: int
    """The sum of the squares of the ranks' batch sizes, which shows whether those are equal."""
    num_contributing: int
    num_finishing: int
    num_stopping: int
    loss_divisors: int
    """The sum of the contributing ranks' loss divisors."""
    contributions: torch.Tensor
    """The sum of the ranks' `Contributions`."""
    votes: list[Vote]
    """The votes in rank order. It is empty unless the ranks act like DDP."""

    @property
    def samples(self) -> int:
        return round(self.contributions[-1].item())


class ControlMessages:
    """The exchange of one round's control messages, which the constructor starts. It is a `Handle`.

    Args:
        counters: this rank's terms of the sums in `Round`, in that order.
        vote: this rank's vote. Either all ranks pass one, or none does.
        gather_async: see `EarlyAverage`. Without it, each rank fills in its row of an all-reduce.
    """

    def __init__(
        self,
        communicator: Communicator,
        name: str,
        counters: list[float],
        vote: Vote | None,
        gather_async: Callable[[str, bytes], Gathered] | None,
    ) -> None:
        self._size = communicator.size
        self._num_counters = len(counters)
        own = vote or ()
        self._handle: Handle | Gathered
        if gather_async is None:
            rows = [0.0] * (self._size * len(own))
            rows[communicator.rank * len(own) : (communicator.rank + 1) * len(own)] = own
            message = torch.tensor([*counters, *rows], dtype=torch.float64, device="cpu")
            self._handle = communicator.average_async(message, name)
        else:  # There is a counter per parameter, and nearly all are equal, so compression leaves one packet.
            self._handle = gather_async(name, zlib.compress(array("d", [*counters, *own]), 1))

    def done(self) -> bool:
        return self._handle.done()

    def wait(self) -> torch.Tensor:
        """Returns the sums of the counters, followed by all votes. Call it once."""
        received = self._handle.wait()
        if isinstance(received, torch.Tensor):
            return received * self._size
        rows = [np.frombuffer(zlib.decompress(message)) for message in received]
        sums = reduce(np.add, rows)[: self._num_counters]  # A fixed order gives all ranks the same bits.
        return torch.from_numpy(np.concatenate([sums, *(row[self._num_counters :] for row in rows)]))

    def read(self, totals: torch.Tensor) -> Round:
        """Returns the round that a result of `wait` describes."""
        rows = totals[self._num_counters :].view(-1, len(Vote._fields)).tolist()
        counts = map(round, totals[:_NUM_COUNTS].tolist())
        return Round._make([*counts, totals[_NUM_COUNTS : self._num_counters], [Vote(*row) for row in rows]])


def irregularity(votes: list[Vote]) -> str:
    """Returns why the early mean is wrong for this step. The result is empty if the mean is right or there is none."""
    if any(vote.averages for vote in votes) and any(vote.steps for vote in votes):
        return "ranks ran different numbers of backward passes before step()"
    if any(vote.holds_mean for vote in votes) and len(batch_sizes(votes)) > 1:
        return "ranks gave step() different numbers of samples"
    if samples_differ(votes):
        return "ranks scaled or changed their gradients in different ways before step()"
    return ""


def gives_no_mean(votes: list[Vote]) -> bool:
    """Returns whether some ranks average in this round, but all must discard the result."""
    return any(vote.averages for vote in votes) and any(vote.steps for vote in votes)


def is_regular(votes: list[Vote]) -> bool:
    """Returns whether all ranks hold the right mean already, so that the step sends no gradients."""
    # An edit on only some ranks may lie outside the sample.
    are_alike = len({bool(vote.is_edited) for vote in votes}) == 1
    return are_alike and all(vote.holds_mean for vote in votes) and not irregularity(votes)


def announces_step(votes: list[Vote]) -> bool:
    """Returns whether all ranks average, and promise the same step with that mean, which then needs no votes."""
    are_alike = len({(round(vote.num_samples), vote.learning_rates) for vote in votes}) == 1
    return are_alike and all(vote.averages and vote.num_samples for vote in votes)


def batch_sizes(votes: list[Vote]) -> set[int]:
    """Returns the different numbers of samples with which ranks take this step."""
    return {round(vote.num_samples) for vote in votes} - {0}


def needs_own_gradients(votes: list[Vote]) -> bool:
    """Returns whether the ranks give up the early mean. If all hold it, keeping it keeps the loop's edits."""
    some_lack_it = any(vote.averages or (vote.num_samples and not vote.holds_mean) for vote in votes)
    return bool(irregularity(votes)) and (some_lack_it or not any(vote.is_edited for vote in votes))


def samples_differ(votes: list[Vote]) -> bool:
    norms = [vote.sampled_norm for vote in votes if vote.holds_mean]
    sums = [vote.sampled_sum for vote in votes if vote.holds_mean]
    return bool(norms) and max(max(norms) - min(norms), max(sums) - min(sums)) > 1e-3 * max(norms)


def with_sample(own: Vote, sample: torch.Tensor) -> Vote:
    """Adds a CPU sample of the mean to a vote, which must stay finite because all are read from one average."""
    sample = sample.nan_to_num(_NOT_FINITE, _NOT_FINITE, _NOT_FINITE)
    total = float(sample @ torch.arange(len(sample), dtype=sample.dtype, device="cpu").cos())
    return own._replace(sampled_norm=float(sample.norm()), sampled_sum=total)
