"""Gives each rank its part of every step of a job that has the batches of a single rank (`--global-batch-size`).

Among fixed ranks, `Shares` says how many rows of a batch each one computes, so the samples of each step do not depend
on the ranks. At their own pace, the ranks are assigned their rows. A rank cuts its part into micro-batches of at most
`--batch-size-per-rank`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
from torch import nn

from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.shares import fewest_rows, has_batch_statistics
from pushreduce.algorithms.worker.worker import Worker
from pushreduce.optimizer.batches.divided import DividedBatches, differences_of_layers
from pushreduce.optimizer.batches.queued import rows_per_unit, units_per_step
from pushreduce.research.training.settings.run import Settings
from pushreduce.research.training.shared_data import SharedOrder
from pushreduce.workloads.batches import Request
from pushreduce.workloads.interface import WholeStream, Workload

_PARTS_PER_RANK = 32


class StepPlan(NamedTuple):
    """How one step's batch is divided, and which micro-batches make up this rank's part."""

    shares: list[float]
    """Each rank's share of the batch's rows."""
    num_rows: int
    micro_batches: list[Request]
    """The requests for the part's micro-batches.

    A part without rows has one that must not be used, because a loader would otherwise search far ahead.
    """


class PartsOrder(ABC):
    """An `Order` of this rank's micro-batches. A position counts the micro-batches since this process started."""

    stride = 1

    def __init__(self, workload: Workload, batch_size: int) -> None:
        if batch_size > workload.num_train_samples:
            raise ValueError(
                f"--global-batch-size {batch_size} is larger than the training set of {workload.num_train_samples} "
                f"{workload.sample_noun}: lower it"
            )
        self._batch_size = batch_size
        self._micro_batch_size = workload.batch_size_per_rank
        self._parts: deque[StepPlan] = deque()  # They begin with that of the coming step.
        self._first_position = 0
        self._depth = 1

    @property
    @abstractmethod
    def description(self) -> str:
        """Says how the ranks get their parts, as the continuation of "N samples in each step"."""

    @abstractmethod
    def _draw(self) -> StepPlan:
        """Returns the part that follows those in `_parts`."""

    def begin_step(self) -> StepPlan:
        """Returns the part whose micro-batches come next."""
        # Drawing may wait for other ranks, which would count as this rank's time if the loader did it.
        while len(self._parts) < self._depth:
            self._parts.append(self._draw())
        return self._parts[0]

    def end_step(self) -> None:
        self._depth = max(self._depth, len(self._parts))
        self._first_position += len(self._parts.popleft().micro_batches)

    def _cut(self, request: Request, own: np.ndarray, rows_per_batch: int) -> list[Request]:
        # A row may hold several samples, as a sentence holds tokens. The rows of one batch are about equally long.
        largest = max(rows_per_batch * self._micro_batch_size // self._batch_size, 1)
        (rows, words) = request
        return [
            Request(rows[indices], None if words is None else words[indices])
            for indices in np.array_split(own, -(-len(own) // largest))
        ]

    def request(self, position: int) -> Request:
        index = position - self._first_position
        number = 0
        while True:
            if number == len(self._parts):
                self._parts.append(self._draw())
            if index < len(micro_batches := self._parts[number].micro_batches):
                return micro_batches[index]
            index -= len(micro_batches)
            number += 1

    def state_at(self, position: int) -> dict[str, Any]:
        """Returns an empty state, because a rank's own would mean nothing with other ranks."""
        return {}

    def resume(self, state: dict[str, Any]) -> int:
        return self._first_position


class AssignedOrder(PartsOrder):
    """The parts of a rank at its own pace. Among fixed hosts they are whole batches, and with --join a host's share."""

    def __init__(self, workload: Workload, worker: Worker, batch_size: int) -> None:
        super().__init__(workload, batch_size)
        whole = whole_stream_in(workload, batch_size)
        self._worker = worker
        # Rows from different batches of sentences would differ too much in length.
        self._divides = worker.live is not None and whole.batches.order.stride == batch_size
        unit = rows_per_unit(batch_size) if self._divides else batch_size
        self.units = SharedOrder(whole_stream_in(workload, unit), worker, unit)
        self.batches = whole.batches.in_order(self)
        self._num_units = deque[int]()
        self._num_drawn = 0

    @property
    def description(self) -> str:
        return (
            " or one per rank if that is more, which the present hosts divide by their speeds"
            if self._divides
            else " of each rank"
        )

    def begin_step(self) -> StepPlan:
        part = super().begin_step()
        for _ in range(self._num_units.popleft()):
            self.units.count_used()
        return part

    def _draw(self) -> StepPlan:
        count = units_per_step(self._worker, self._batch_size if self._divides else None)
        all_rows, all_words = zip(
            *(self.units.request(self._num_drawn + offset) for offset in range(count)), strict=True
        )
        self._num_drawn += count
        self._num_units.append(count)
        rows = np.concatenate(all_rows)
        words = None if all_words[0] is None else np.concatenate(all_words)
        rows_per_batch = self._batch_size if self._divides else len(rows)
        micro_batches = self._cut(Request(rows, words), np.arange(len(rows)), rows_per_batch)
        return StepPlan(
            [len(rows) / rows_per_batch] * self._worker.algorithm.communicator.size, len(rows), micro_batches
        )


class DividedOrder(PartsOrder):
    """The parts of ranks that all take every step.

    Raises:
        ValueError: on all ranks, if the workload or the algorithm cannot divide such batches.
    """

    def __init__(self, workload: Workload, worker: Worker, batch_size: int) -> None:
        super().__init__(workload, batch_size)
        algorithm = worker.algorithm
        whole = whole_stream_in(workload, batch_size)
        self._ranks = algorithm.communicator
        self._algorithm = algorithm
        self._workload = workload
        self._order = whole.batches.order
        self._samples_per_batch = whole.samples_per_batch
        self.batches = whole.batches.in_order(self)
        min_rows = 2 if has_batch_statistics(algorithm.model) and self._micro_batch_size > 1 else 1
        self._typical_rows = len(self._order.request(0).rows)
        fewest = fewest_rows(algorithm.model, self._typical_rows // self._ranks.size)
        self.divider = DividedBatches(worker, self._typical_rows, min(fewest, self._micro_batch_size))
        self.shares = self.divider.shares
        if not algorithm.follows_shares and batch_size < min_rows * self._ranks.size:
            raise ValueError(
                f"with this algorithm, each of the {self._ranks.size} ranks needs a part of every batch: raise "
                f"--global-batch-size to {min_rows * self._ranks.size}, or use --algorithm auto"
            )
        self._origin = 0
        self._samples_at_origin = 0.0

    @property
    def description(self) -> str:
        if self._ranks.size == 1:
            return ""
        if not self._algorithm.follows_shares:
            return ", which the ranks divide equally (--algorithm auto divides them by speed)"
        if not self.shares.follow_speeds:
            return ", which one worker computes"
        if (num_idle := self._ranks.size - self._typical_rows // self.shares.min_rows) > 0:
            return f", so that {num_idle} of the ranks get none (raise --global-batch-size to use them)"
        return ", which the ranks divide by their speeds"

    @property
    def samples(self) -> int:
        """The samples of all ranks before the coming step. If batches differ in size, it counts their mean."""
        return round(self._samples_before_step())

    def _samples_before_step(self) -> float:
        return self._samples_at_origin + self.shares.num_steps * self._samples_per_batch

    def end_step(self) -> None:
        super().end_step()
        self.shares.end_step()

    def continue_with(self, algorithm: Algorithm) -> None:
        """Takes the algorithm that has replaced the earlier one."""
        algorithm.statistics_weight = self._algorithm.statistics_weight
        self._algorithm = algorithm
        self.shares.continue_with(algorithm)

    def draw_equally_far(self) -> None:
        """Draws batches until this rank has drawn as far ahead as any other.

        All ranks call it before the algorithm is replaced, because the next may divide a batch differently.
        """
        depth = max(self._ranks.allgather(len(self._parts)))
        while len(self._parts) < depth:
            self._parts.append(self._draw())

    def validation_shares(self) -> list[int]:
        """Returns the proportions that make an evaluation after this step follow the ranks' speeds too."""
        if not self._algorithm.follows_shares or self._ranks.size == 1:
            return []
        num_parts = min(self._workload.num_validation_samples, _PARTS_PER_RANK * self._ranks.size)
        first, *others = self.shares.by_agreed_speeds(num_parts)
        return [max(first, 1), *others]  # Rank 0 shows some of its samples.

    def _draw(self) -> StepPlan:
        request = self._order.request(self._position_after(len(self._parts)))
        num_rows = len(request.rows)
        counts = self.divider.divide(num_rows)
        own = np.arange(num_rows)[self.divider.own_rows(counts)]
        micro_batches = self._cut(request, own if len(own) else np.arange(1), num_rows)
        return StepPlan([count / num_rows for count in counts], len(own), micro_batches)

    def _position_after(self, further_steps: int) -> int:
        return self._origin + (self.shares.num_steps + further_steps) * self._order.stride

    def gather_state(self) -> dict[str, Any]:
        """Returns the state of all ranks as plain data. Under some algorithms, they may stop at different steps."""
        own = {"order": self._order.state_at(self._position_after(0)), "samples": self._samples_before_step()}
        places, weights = zip(*self._ranks.allgather((own, self._algorithm.statistics_weight)), strict=True)
        return {
            "places": list(places) if any(place != own for place in places) else [own],
            "statistics_weights": list(weights),
            "batch_size": self._batch_size,
        }

    def restore(self, state: dict[str, Any] | None, samples: int) -> int:
        """Continues from a result of `gather_state`, before any batch is drawn. Returns the samples that will repeat.

        Args:
            state: it is None if the run has divided the data in another way. The stream then skips `samples`.
            samples: the number of samples that the run has used.
        """
        if state is None:
            self._origin = round(samples / self._samples_per_batch * self._order.stride)
            self._samples_at_origin = samples
            return 0
        places = state["places"]
        weights = state["statistics_weights"]
        rank = self._ranks.rank
        if len(weights) == self._ranks.size:
            self._algorithm.statistics_weight = weights[rank]
        # Other parts would overlap if the ranks kept their own places, so all then return to the earliest.
        is_own = (len(places), state["batch_size"]) == (self._ranks.size, self._batch_size)
        place = places[rank] if is_own else min(places, key=lambda place: place["samples"])
        self._origin = self._order.resume(place["order"])
        self._samples_at_origin = place["samples"]
        return 0 if is_own else round(fmean(place["samples"] for place in places) - place["samples"])


def job_of(settings: Settings, workload: Workload, model: nn.Module) -> Job | None:
    """Returns the job whose batches the ranks divide, or None if each takes batches of its own."""
    batch_size = settings.optimizer.global_batch_size
    if batch_size is None or settings.wants_own_pace:
        return None
    num_steps = settings.training.epochs * workload.num_train_samples / batch_size
    return Job(batch_size, num_steps=max(num_steps, 1.0), differences=differences_of_layers(model))


def whole_stream_in(workload: Workload, batch_size: int) -> WholeStream:
    """Returns the batches that a single rank would get with this batch size, or raises ValueError."""
    micro_batch_size = workload.batch_size_per_rank
    workload.batch_size_per_rank = batch_size
    try:
        whole = workload.whole_stream()
    except ValueError as error:
        raise ValueError(str(error).replace("--batch-size-per-rank", "--global-batch-size")) from error
    finally:
        workload.batch_size_per_rank = micro_batch_size
    # A workload of another package may have fixed its batch size when it was built.
    if whole is None or whole.batches.order.stride not in (1, batch_size):
        raise ValueError(
            f"the ranks cannot divide the batches of {workload.name}: remove --global-batch-size"
        )
    return whole
