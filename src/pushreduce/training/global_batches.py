"""Gives each rank its part of every batch of a job with a single rank (`--global-batch-size`).

The batches, and so the samples of each step, do not depend on the ranks. `Shares` says how many rows of a batch each
rank computes, and the rank cuts those into pieces of at most `--batch-size-per-rank`.
"""

from __future__ import annotations

from collections import deque
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.shares import Shares, has_batch_statistics
from pushreduce.workloads.batches import Request
from pushreduce.workloads.interface import WholeStream, Workload


class Part(NamedTuple):
    """This rank's part of one batch."""

    shares: list[float]
    """Each rank's share of the batch's rows."""
    num_rows: int
    pieces: list[Request]
    """A part without rows has one piece that must not be used, because a loader would otherwise search far ahead."""


class DividedOrder:
    """An `Order` of this rank's pieces. A position counts the pieces since this process started.

    Raises:
        ValueError: on all ranks, if the workload or the algorithm cannot divide such batches.
    """

    stride = 1

    def __init__(self, workload: Workload, algorithm: Algorithm, batch_size: int) -> None:
        if batch_size > workload.num_train_samples:
            raise ValueError(
                f"--global-batch-size {batch_size} is larger than the training set of {workload.num_train_samples} "
                f"{workload.sample_noun}: lower it"
            )
        whole, self._ranks = whole_stream_in(workload, batch_size), algorithm.communicator
        self._algorithm = algorithm
        self._order, self._samples_per_batch = whole.batches.order, whole.samples_per_batch
        self.batches = whole.batches.in_order(self)
        self._batch_size, self._piece_size = batch_size, workload.batch_size_per_rank
        min_rows = 2 if has_batch_statistics(algorithm.model) and self._piece_size > 1 else 1
        self.shares = Shares(algorithm, len(self._order.request(0).rows), min_rows)
        if not algorithm.follows_shares and batch_size < min_rows * self._ranks.size:
            raise ValueError(
                f"with this algorithm, each of the {self._ranks.size} ranks needs a part of every batch: raise "
                f"--global-batch-size to {min_rows * self._ranks.size}, or use --algorithm auto"
            )
        self._parts: deque[Part] = deque()  # They begin with that of the coming step.
        self._origin, self._samples_at_origin = 0, 0.0
        self._first_position, self._depth = 0, 1

    @property
    def samples(self) -> int:
        """The samples of all ranks before the coming step. If batches differ in size, it counts their mean."""
        return round(self._samples_before_step())

    def _samples_before_step(self) -> float:
        return self._samples_at_origin + self.shares.num_steps * self._samples_per_batch

    def begin_step(self) -> Part:
        """Returns the part whose pieces come next."""
        # Drawing may wait for other ranks, which would count as this rank's time if the loader did it.
        while len(self._parts) < self._depth:
            self._draw()
        return self._parts[0]

    def end_step(self) -> None:
        self._depth = max(self._depth, len(self._parts))
        self._first_position += len(self._parts.popleft().pieces)
        self.shares.end_step()

    def _draw(self) -> None:
        rows, words = self._order.request(self._position_after(len(self._parts)))
        counts, rank = self.shares.draw(len(rows)), self._ranks.rank
        # A row may hold several samples, as a sentence holds tokens. The rows of one batch are about equally long.
        largest = max(len(rows) * self._piece_size // self._batch_size, 1)
        own = np.arange(counts[rank]) + sum(counts[:rank]) if counts[rank] else np.arange(1)
        pieces = [
            Request(rows[each], None if words is None else words[each])
            for each in np.array_split(own, -(-len(own) // largest))
        ]
        self._parts.append(Part([each / len(rows) for each in counts], counts[rank], pieces))

    def _position_after(self, further_steps: int) -> int:
        return self._origin + (self.shares.num_steps + further_steps) * self._order.stride

    def request(self, position: int) -> Request:
        index, number = position - self._first_position, 0
        while True:
            if number == len(self._parts):
                self._draw()
            if index < len(pieces := self._parts[number].pieces):
                return pieces[index]
            index, number = index - len(pieces), number + 1

    def state_at(self, position: int) -> dict[str, Any]:
        """A rank's own state means nothing with other ranks. See `gather_state`."""
        return {}

    def resume(self, state: dict[str, Any]) -> int:
        return self._first_position

    def gather_state(self) -> dict[str, Any]:
        """Returns the state of all ranks as plain data. Under some algorithms, they may stop at different steps."""
        own = {"order": self._order.state_at(self._position_after(0)), "samples": self._samples_before_step()}
        places, weights = zip(*self._ranks.allgather((own, self._algorithm.statistics_weight)), strict=True)
        return {
            "places": list(places) if any(each != own for each in places) else [own],
            "statistics_weights": list(weights),
            "batch_size": self._batch_size,
        }

    def restore(self, state: dict[str, Any] | None, samples: int) -> int:
        """Continues from a result of `gather_state`, before any batch is drawn. Returns the samples that will repeat.

        Args:
            state: it is None if the run has divided the data in another way. The stream then starts anew.
            samples: the number of samples that the run has used.
        """
        if state is None:
            self._samples_at_origin = samples
            return 0
        places, weights, rank = state["places"], state["statistics_weights"], self._ranks.rank
        if len(weights) == self._ranks.size:
            self._algorithm.statistics_weight = weights[rank]
        # Other parts would overlap if the ranks kept their own places, so all then return to the earliest.
        is_own = (len(places), state["batch_size"]) == (self._ranks.size, self._batch_size)
        place = places[rank] if is_own else min(places, key=lambda each: each["samples"])
        self._origin, self._samples_at_origin = self._order.resume(place["order"]), place["samples"]
        return 0 if is_own else round(fmean(each["samples"] for each in places) - place["samples"])


def whole_stream_in(workload: Workload, batch_size: int) -> WholeStream:
    """Returns the batches that a single rank would get with this batch size, or raises ValueError."""
    piece_size, workload.batch_size_per_rank = workload.batch_size_per_rank, batch_size
    try:
        whole = workload.whole_stream()
    except ValueError as error:
        raise ValueError(str(error).replace("--batch-size-per-rank", "--global-batch-size")) from error
    finally:
        workload.batch_size_per_rank = piece_size
    # A workload of another package may have fixed its batch size when it was built.
    if whole is None or whole.batches.order.stride not in (1, batch_size):
        raise ValueError(
            f"the ranks cannot divide the batches of {workload.name}: remove --global-batch-size"
        )
    return whole
