"""Divides each batch of a job among the ranks by their speeds, so that all finish their parts at the same time.

Every few steps, the ranks gather their recent times in the background. All compute the same division from those. A
loader may have drawn some batches ahead, so each rank also names the first step that it can still change, and the new
division begins at the latest of these steps.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from operator import add
from typing import NamedTuple

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.progress import Timed
from pushreduce.communication.interface.communicator import Handle

_MEMORY = 0.5
"""The weight that the earlier times keep at each exchange."""
_SECONDS_BETWEEN_EXCHANGES, _MAX_STEPS_BETWEEN_EXCHANGES = 1.0, 50
_MIN_GAIN, _MIN_SAVED_SECONDS = 1.03, 0.005
"""A new division must shorten the step by this much, so that noise leaves the parts of equal ranks equal."""
_NUM_HURRIED_STEPS, _NUM_KEPT_DIVISIONS = 3, 256
_MIN_NORMALISED_ROWS = 16
"""BatchNorm over fewer samples harms the model, so only equal parts may be smaller."""
_RETRY_SHARE = 0.02
"""A rank that was too slow for any part is timed again when that costs the others this share of their time."""


class Speed(NamedTuple):
    """A rank needs `fixed_seconds` + rows x `seconds_per_row` for a step. A row is a sample, or a group of them."""

    seconds_per_row: float = 1.0
    fixed_seconds: float = 0.0

    def seconds_for(self, num_rows: int) -> float:
        return self.fixed_seconds + num_rows * self.seconds_per_row


class StepTime(NamedTuple):
    """The seconds of a step that the ranks take together."""

    computing: float
    waiting: float


@lru_cache
def divide(num_rows: int, speeds: tuple[Speed, ...], min_rows: int = 1, least: int = 0) -> tuple[int, ...]:
    """Returns each rank's rows, such that the last rank finishes as early as possible.

    Args:
        min_rows: a rank gets at least this many or none.
        least: every rank gets at least this many, as far as there are enough.
    """
    min_rows = min(min_rows, num_rows)
    counts = _divide_greedily(num_rows, speeds, min_rows, min(least, num_rows // len(speeds)))
    if all(counts) or min_rows <= 1:
        return counts
    # The faster ranks may have taken single rows until too few were left for a further rank's first part.
    seconds = seconds_of_step(counts, speeds)
    by_time = sorted((each.seconds_for(min_rows), rank) for rank, each in enumerate(speeds))
    useful = [rank for its, rank in by_time[: num_rows // min_rows] if its < seconds]
    if len(useful) <= sum(map(bool, counts)):
        return counts
    rows = _divide_greedily(num_rows, tuple(speeds[rank] for rank in useful), min_rows, min_rows)
    by_rank = dict(zip(useful, rows, strict=True))
    return tuple(by_rank.get(rank, 0) for rank in range(len(speeds)))


def _divide_greedily(num_rows: int, speeds: tuple[Speed, ...], min_rows: int, least: int) -> tuple[int, ...]:
    counts, num_rows = [least] * len(speeds), num_rows - least * len(speeds)
    ends = sorted(
        (each.seconds_for(least + 1 if least else min_rows), rank) for rank, each in enumerate(speeds)
    )
    while num_rows:
        _, rank = heapq.heappop(ends)
        if (more := 1 if counts[rank] else min_rows) <= num_rows:
            counts[rank], num_rows = counts[rank] + more, num_rows - more
            heapq.heappush(ends, (speeds[rank].seconds_for(counts[rank] + 1), rank))
    return tuple(counts)


def seconds_of_step(counts: tuple[int, ...], speeds: tuple[Speed, ...]) -> float:
    """Returns the time until the last rank has computed its rows."""
    return max(speed.seconds_for(count) for count, speed in zip(counts, speeds, strict=True) if count)


def has_batch_statistics(model: nn.Module) -> bool:
    return any(isinstance(each, torch_private.BatchNorm) for each in model.modules())


def fewest_rows(model: nn.Module, equal_rows: int) -> int:
    """Returns the size of the smallest part that a rank may get, where equal parts would have `equal_rows`."""
    return max(min(equal_rows, _MIN_NORMALISED_ROWS), 2) if has_batch_statistics(model) else 1


class _Division(NamedTuple):
    first_step: int
    speeds: tuple[Speed, ...]
    retried: frozenset[int] = frozenset()
    """The ranks that get a part of the first step, however slow they were."""


class Shares:
    """One rank's side. All ranks draw the same batches, and call `end_step` after each.

    The parts stay equal unless the algorithm `follows_shares`.

    Args:
        typical_rows: the size of the batch by which two divisions are compared.
        min_rows: see `divide`.
        wait: waits for an exchange, and may raise if it knows that a rank will not take part.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        typical_rows: int,
        min_rows: int = 1,
        *,
        wait: Callable[[Handle], object] = lambda _: None,
    ) -> None:
        self._ranks, self._wait = algorithm.communicator, wait
        self.typical_rows, self.min_rows = typical_rows, min_rows
        self.least = 0
        """See `divide`."""
        self.continue_with(algorithm)
        self._divisions = deque([_Division(0, (Speed(),) * self._ranks.size)], _NUM_KEPT_DIVISIONS)
        self._agreed = self._divisions[0].speeds
        self.num_drawn = self.num_steps = self._first_open_step = 0
        self.first_timed_batch: int | None = None
        """The number of the first batch that is divided by the times of steps, once the ranks have agreed on it."""
        self._pending: Handle | None = None
        self._next_exchange, self._interval, self._sent_at = 1, 1, 0
        self._num_timed, self._timed_at = 0, self._ranks.clock.now()
        self._rows = self._seconds = self._steps = self._fixed_seconds = self._step_seconds = 0.0
        self._has_retried = False
        self._loss_sum = self._loss_samples = 0.0
        self.recent_loss = math.nan
        """The mean of what all ranks gave to `add_loss` before the last exchange."""
        self._blocked_seconds = algorithm.stats.blocked_seconds
        self._latest_step: StepTime | None = None
        self.recent_step: StepTime | None = None
        """The times between two recent exchanges. After `end_step`, they are the same on all ranks."""

    def continue_with(self, algorithm: Algorithm) -> None:
        """Takes an algorithm that may have replaced the earlier one. All ranks call it before the same draw."""
        self._algorithm = algorithm
        settings, workers = getattr(algorithm, "settings", None), algorithm.worker_of_rank
        self._of_only_worker: tuple[Speed, ...] = ()
        if (only := getattr(settings, "only_worker", None)) is not None:
            only = min(only, max(workers))  # The run may have been resumed with fewer workers.
            self._of_only_worker = tuple(Speed(1.0 if each == only else math.inf) for each in workers)
        self.follow_speeds = algorithm.follows_shares and len(workers) > 1 and only is None
        # An exchange may queue behind the algorithm's messages, and must arrive before a step needs it.
        self._lag = 1 + int(getattr(settings, "delay_steps", 0))

    @property
    def recent_shares(self) -> list[float]:
        """Each rank's share of a typical batch at about this step. It is the same on all ranks."""
        return [each / self.typical_rows for each in self._divide(self.typical_rows, self._agreed)]

    def of_own_worker(self, algorithm: Algorithm) -> float:
        """Returns the sum of `recent_shares` over the ranks that form one worker with this one."""
        workers = algorithm.worker_of_rank
        pairs = zip(workers, self.recent_shares, strict=True)
        return sum(share for worker, share in pairs if worker == workers[self._ranks.rank])

    def by_latest_speeds(self, num_rows: int) -> tuple[int, ...]:
        """Returns each rank's rows of an evaluation, which has none of a step's fixed costs."""
        return self._divide(
            num_rows, tuple(Speed(each.seconds_per_row) for each in self._divisions[-1].speeds)
        )

    def _divide(self, num_rows: int, speeds: tuple[Speed, ...]) -> tuple[int, ...]:
        return divide(num_rows, self._of_only_worker or speeds, self.min_rows, self.least)

    @property
    def own_speed(self) -> Speed:
        """This rank's recent speed. Its times are 0 until a step has been timed."""
        return (
            Speed(self._seconds / self._rows, self._fixed_seconds / self._steps)
            if self._steps
            else Speed(0.0)
        )

    def change_unit(self, typical_rows: int) -> None:
        """Counts the same typical batch as another number of rows, such as samples instead of micro-batches."""
        self._rows *= typical_rows / self.typical_rows
        self.typical_rows = typical_rows

    def begin_with(self, seconds_by_rank: Sequence[float]) -> None:
        """Divides the first batches by the times in which the ranks would each compute a typical one."""
        if self.follow_speeds and min(seconds_by_rank, default=0.0) > 0:
            speeds = tuple(Speed(each / self.typical_rows) for each in seconds_by_rank)
            self._rows, self._seconds, self._steps = 1.0, speeds[self._ranks.rank].seconds_per_row, 1.0
            self._add_division(0, speeds)

    def draw(self, num_rows: int, step: int | None = None) -> tuple[int, ...]:
        """Returns each rank's rows of a batch. It may wait until all ranks have ended this one's last step.

        Args:
            step: the batch's number, if it is not the next. All ranks get the same result for the same number.
        """
        step = self.num_drawn if step is None else step
        self.num_drawn = max(self.num_drawn, step + 1)
        if step >= self._first_open_step:
            self.settle()
        begun = (each for each in reversed(self._divisions) if each.first_step <= step)
        first_step, speeds, retried = next(begun, self._divisions[0])
        counts = list(self._divide(num_rows, speeds))
        for rank in sorted(retried) if step == first_step and self.follow_speeds else ():
            if not counts[rank] and max(counts) >= self.min_rows:
                largest = counts.index(max(counts))
                counts[rank] = self.min_rows if counts[largest] >= 2 * self.min_rows else counts[largest]
                counts[largest] -= counts[rank]
        return tuple(counts)

    def add_times(self, num_rows: float, seconds: float, fixed_seconds: float) -> None:
        """Counts one of this rank's steps, without its waiting. That may happen some steps after `end_step`."""
        if not num_rows:
            return
        self._num_timed, self._timed_at = self._num_timed + 1, self._ranks.clock.now()
        if self._num_timed <= 2:  # A trial and the first step include a warm-up.
            self._forget(0.0)
        self._rows, self._seconds = self._rows + num_rows, self._seconds + seconds
        self._steps, self._fixed_seconds = self._steps + 1, self._fixed_seconds + fixed_seconds

    def add_loss(self, loss: float, num_samples: int) -> None:
        self._loss_sum, self._loss_samples = (
            self._loss_sum + loss * num_samples,
            self._loss_samples + num_samples,
        )

    def _forget(self, kept: float) -> None:
        self._rows, self._seconds = kept * self._rows, kept * self._seconds
        self._steps, self._fixed_seconds = kept * self._steps, kept * self._fixed_seconds

    def end_step(self, after: Callable[[int, int], int] = add) -> None:
        """Counts a step.

        Args:
            after: takes the number of the next batch and a number of steps, and returns the first batch of a step that
                is so much later. It is needed if a step has several batches, or if `draw` is given their numbers.
        """
        self.num_steps += 1
        if not self.follow_speeds or self.num_steps < self._next_exchange:
            return
        self.settle()
        self.recent_step = self._latest_step
        blocked_seconds = self._algorithm.stats.blocked_seconds
        waiting = (blocked_seconds - self._blocked_seconds) / (self.num_steps - self._sent_at)
        self._blocked_seconds = blocked_seconds
        self._agreed, self._sent_at = self._divisions[-1].speeds, self.num_steps
        # The first divisions are guesses, so waiting for a better one costs less than another step with them.
        self._first_open_step = after(self.num_drawn, self._lag * (self.num_steps > _NUM_HURRIED_STEPS))
        rows = torch.zeros(self._ranks.size, 7, dtype=torch.float64, device="cpu")
        rows[self._ranks.rank] = rows.new_tensor(
            [
                *self.own_speed,
                self._asks_for_retry(),
                self._first_open_step,
                self._loss_sum,
                self._loss_samples,
                waiting,
            ]
        )
        self._loss_sum = self._loss_samples = 0.0
        self._pending = self._ranks.average_async(rows.flatten(), f"shares.{self._algorithm.number}")
        self._next_exchange = self.num_steps + (self._interval if self.num_steps >= _NUM_HURRIED_STEPS else 1)
        self._forget(_MEMORY if self._steps > 1e-9 else 1.0)  # The times of an idle rank must not underflow.

    def _asks_for_retry(self) -> bool:
        """The answer matters only while this rank gets no part."""
        now, delay = self._ranks.clock.now(), self.own_speed.seconds_for(self.min_rows) - self._step_seconds
        is_cold = self._num_timed == 1 and not self._has_retried
        if asks := is_cold or _RETRY_SHARE * (now - self._timed_at) >= delay:
            self._timed_at = now  # The retry may be many steps away.
        self._has_retried |= is_cold
        return asks

    def settle(self) -> None:
        """Completes the exchange in flight, if there is one. Call it before the job ends."""
        if (pending := self._pending) is None:
            return
        algorithm, size, self._pending = self._algorithm, self._ranks.size, None
        with Timed(algorithm.stats, "blocked_seconds", self._ranks.clock, algorithm.device_timer):
            self._wait(pending)
            rows = (size * pending.wait()).view(size, -1).tolist()
        self._interval = self._lag + 1
        if num_samples := sum(each[5] for each in rows):
            self.recent_loss = sum(each[4] for each in rows) / num_samples
        if not (known := [Speed(*each[:2]) for each in rows if each[0] > 0]):
            return
        # A rank that has had no part yet is taken for as slow as the slowest, until it has been timed.
        own_speeds = [Speed(*each[:2]) if each[0] > 0 else max(known) for each in rows]
        # The ranks of a host that is one worker all wait for their leader's update.
        workers = algorithm.worker_of_rank
        fixed = dict(sorted(zip(workers, (each.fixed_seconds for each in own_speeds), strict=True)))
        speeds = tuple(
            Speed(each.seconds_per_row, fixed[worker])
            for each, worker in zip(own_speeds, workers, strict=True)
        )
        first_step = round(max(each[3] for each in rows))
        self.first_timed_batch = self.first_timed_batch or first_step
        retried = frozenset(rank for rank, each in enumerate(rows) if each[2] > 0.5)
        self._add_division(first_step, speeds, retried)
        # The rank that finishes last waits only for the link.
        self._latest_step = StepTime(self._step_seconds, min(each[6] for each in rows))
        wanted = math.ceil(_SECONDS_BETWEEN_EXCHANGES / self._step_seconds)
        self._interval = max(
            self._interval, min(wanted, _MAX_STEPS_BETWEEN_EXCHANGES, self._sent_at + self._lag)
        )

    def _add_division(
        self, first_step: int, speeds: tuple[Speed, ...], retried: frozenset[int] = frozenset()
    ) -> None:
        old = self._divisions[-1].speeds
        before, after = (
            seconds_of_step(self._divide(self.typical_rows, each), speeds) for each in (old, speeds)
        )
        is_better = before >= max(_MIN_GAIN * after, after + _MIN_SAVED_SECONDS)
        if is_better or (retried and not self.least):
            if self._divisions[-1].first_step == first_step:
                self._divisions.pop()
            self._divisions.append(_Division(first_step, speeds if is_better else old, retried))
        self._step_seconds = after
