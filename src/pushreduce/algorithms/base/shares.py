"""Divides each batch of a job among the ranks by their speeds, so that all finish their local batches at the same time.

A row is a sample or a group of samples. `draw` decides the sizes of the ranks' local batches. Despite their names,
`first_step` and `first_open_step` are numbers of batches.

Every few steps, the ranks all-gather their recent times in the background. All compute the same division from those
times. A loader may have prefetched some batches, so each rank also names the first batch that it can still change, and
the new division begins at the latest of these batches.

A rank that is too slow for any local batch is no longer timed. It is therefore retried with one now and then.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from operator import add
from typing import NamedTuple, Protocol

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.progress import DeviceTimer, Stats, Timed
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle

_MEMORY = 0.5
"""The weight that the earlier times keep at each all-gather."""
_SECONDS_BETWEEN_GATHERS = 1.0
"""The target time between two all-gathers. `settle` converts it to a number of steps."""
_MAX_STEPS_BETWEEN_GATHERS = 50
_MIN_GAIN = 1.03
"""The factor by which a new division must speed up a step, so that noise leaves the parts of equal ranks equal."""
_MIN_SAVED_SECONDS = 0.005
"""The time that a new division must also save in a step."""
_NUM_HURRIED_STEPS = 3
"""The number of steps at the start of a job that each end with an all-gather, for which the next batch waits."""
_NUM_KEPT_DIVISIONS = 256
"""The number of recent divisions that are kept, because `draw` may be asked for an earlier batch."""
_MIN_NORMALISED_ROWS = 16
"""The fewest rows of a local batch under BatchNorm, unless equal ones are smaller too. Fewer harm the model."""
_RETRY_SHARE = 0.02
"""The share of the job's time that the retries of one rank may cost."""


class Stepper(Protocol):
    """What takes a rank's steps together with the other ranks: an `Algorithm`, or the mean of a divided step."""

    communicator: Communicator
    stats: Stats
    device_timer: DeviceTimer | None
    number: int

    @property
    def worker_of_rank(self) -> Sequence[int]: ...

    @property
    def follows_shares(self) -> bool: ...


class Speed(NamedTuple):
    """A linear model of the time of one rank's step.

    A rank needs `fixed_seconds` + rows x `seconds_per_row` for a step.
    """

    seconds_per_row: float = 1.0
    fixed_seconds: float = 0.0

    def seconds_for(self, num_rows: int) -> float:
        return self.fixed_seconds + num_rows * self.seconds_per_row


class StepTime(NamedTuple):
    """The time of a step that the ranks take together, beside that of the fastest host alone."""

    computing: float
    """The seconds until the last rank has computed its local batch."""
    waiting: float
    """The seconds that communication adds to that."""
    alone: float
    """The seconds in which the fastest host would compute the whole batch."""
    fastest_rank: int
    """A rank of that host."""

    @property
    def together(self) -> float:
        return self.computing + self.waiting


@lru_cache
def divide(num_rows: int, speeds: tuple[Speed, ...], min_rows: int = 1, least: int = 0) -> tuple[int, ...]:
    """Returns each rank's number of rows, such that the last rank finishes as early as possible.

    Two ranks that need 1 s and 3 s for a row divide 32 rows into (24, 8), and both finish after 24 s. If the second
    needs 100 s for a row, the result is (32, 0), or (30, 2) with `least=2`.

    Args:
        min_rows: The size of the smallest local batch. A rank gets at least this many rows or none, unless `least`
            gives it fewer.
        least: The rows that even the slowest rank gets, as far as there are enough. A large value gives equal local
            batches.
    """
    min_rows = min(min_rows, num_rows)
    counts = _divide_greedily(num_rows, speeds, min_rows, least=min(least, num_rows // len(speeds)))
    if all(counts) or min_rows <= 1:
        return counts
    # Some rank is idle, perhaps only because faster ranks took single rows until fewer than `min_rows` were left. So
    # try again, and begin by giving `min_rows` to each rank that could compute them before this division would end.
    step_seconds = seconds_of_step(counts, speeds)
    fastest_first = sorted((speed.seconds_for(min_rows), rank) for rank, speed in enumerate(speeds))
    max_num_parts = num_rows // min_rows
    useful_ranks = [rank for seconds, rank in fastest_first[:max_num_parts] if seconds < step_seconds]
    num_busy_ranks = len(counts) - counts.count(0)
    if len(useful_ranks) <= num_busy_ranks:
        return counts
    useful_speeds = tuple(speeds[rank] for rank in useful_ranks)
    useful_counts = _divide_greedily(num_rows, useful_speeds, min_rows, least=min_rows)
    count_of_rank = dict(zip(useful_ranks, useful_counts, strict=True))
    return tuple(count_of_rank.get(rank, 0) for rank in range(len(speeds)))


def _divide_greedily(num_rows: int, speeds: tuple[Speed, ...], min_rows: int, least: int) -> tuple[int, ...]:
    """Gives every rank `least` rows, and then each further row to the rank that would finish it first.

    A rank without rows gets `min_rows` at once, or stays idle if fewer are left.
    """
    counts = [least] * len(speeds)
    num_left = num_rows - least * len(speeds)
    next_count = least + 1 if least else min_rows
    # This heap holds the time at which each rank would finish if it got the next rows. A sorted list is a
    # valid heap. An idle rank for which too few rows are left is not pushed back.
    finish_times = sorted((speed.seconds_for(next_count), rank) for rank, speed in enumerate(speeds))
    while num_left:
        _, rank = heapq.heappop(finish_times)
        num_added = 1 if counts[rank] else min_rows
        if num_added <= num_left:
            counts[rank] += num_added
            num_left -= num_added
            heapq.heappush(finish_times, (speeds[rank].seconds_for(counts[rank] + 1), rank))
    return tuple(counts)


def seconds_of_step(counts: tuple[int, ...], speeds: tuple[Speed, ...]) -> float:
    """Returns the time until the last rank has computed its rows. A rank without rows takes no time."""
    return max(speed.seconds_for(count) for count, speed in zip(counts, speeds, strict=True) if count)


def share_of_own_worker(algorithm: Algorithm, shares: Sequence[float]) -> float:
    """Returns the sum of the ranks' shares of a batch over those that form one worker with this rank."""
    own_worker = algorithm.worker_of_rank[algorithm.communicator.rank]
    pairs = zip(algorithm.worker_of_rank, shares, strict=True)
    return sum(share for worker, share in pairs if worker == own_worker)


def has_batch_statistics(model: nn.Module) -> bool:
    """Returns whether the model has a BatchNorm layer."""
    return any(isinstance(module, torch_private.BatchNorm) for module in model.modules())


def fewest_rows(model: nn.Module, equal_rows: int) -> int:
    """Returns the size of the smallest local batch that a rank may get, where equal ones would have `equal_rows`.

    That is one row, unless the model has BatchNorm, whose statistics suffer in small local batches.
    """
    # BatchNorm cannot always compute its statistics from a single row.
    return max(min(equal_rows, _MIN_NORMALISED_ROWS), 2) if has_batch_statistics(model) else 1


class _Division(NamedTuple):
    """The speeds by which the batches are divided, from the batch with the number `first_step` on."""

    first_step: int
    speeds: tuple[Speed, ...]
    retried: frozenset[int] = frozenset()
    """The ranks that get a part of the batch `first_step` as a retry, however slow they were."""


class _Report(NamedTuple):
    """What one rank tells the others in an all-gather. All fields are floats, because they travel in one tensor."""

    seconds_per_row: float
    """The rank's recent time for a row, or 0 if it has not been timed yet."""
    fixed_seconds: float
    asks_for_retry: float
    """1 if the rank wants a part in order to be timed again, and otherwise 0."""
    first_open_step: float
    """The number of the first batch to which the rank can apply a new division."""
    waiting_seconds: float
    """The mean time that the rank has waited in a step since the last all-gather."""
    split_cost: float
    """See `Shares.split_cost`."""
    ranks_on_host: float

    @property
    def is_timed(self) -> bool:
        return self.seconds_per_row > 0

    @property
    def speed(self) -> Speed:
        return Speed(self.seconds_per_row, self.fixed_seconds)


class Shares:
    """Keeps track of the ranks' speeds, and divides each batch by them. Every rank has one instance.

    All ranks call `draw` for the same batches, and `end_step` after each step. Each gives its own times to `add_times`.
    The local batches stay equal unless the algorithm allows unequal ones, as its `follows_shares` says.

    An instance alternates between two states:

    - No all-gather is in flight. `draw` never waits. When an all-gather is due, `end_step` starts it.
    - An all-gather is in flight. Its result cannot affect the batches before `_first_open_step`, so `draw` divides
      those at once. A later batch, or the next all-gather, first calls `settle`, which waits for the result.

    For example, if two ranks report 12 and 14 as their first open steps, both use the old speeds up to batch 13 and the
    new ones from batch 14 on.

    Args:
        typical_rows: The size of the batch by which two divisions are compared.
        min_rows: The size of the smallest local batch. See `divide`.
        wait: Is called before each wait for an all-gather. It may wait itself, and raise if it knows that a
            rank will not take part.
    """

    def __init__(
        self,
        algorithm: Stepper,
        typical_rows: int,
        min_rows: int = 1,
        *,
        wait: Callable[[Handle], object] = lambda _: None,
    ) -> None:
        self._communicator = algorithm.communicator
        self._wait = wait
        self.typical_rows = typical_rows
        self.min_rows = min_rows
        self.least = 0
        """The rows that even the slowest rank gets. See `divide`."""
        self.split_cost = 1.0
        """The factor by which this rank's rows are known to take longer than they would in whole micro-batches."""
        self.continue_with(algorithm)

        equal_speeds = (Speed(),) * self._communicator.size
        self._divisions = deque([_Division(0, equal_speeds)], _NUM_KEPT_DIVISIONS)
        self._agreed_speeds = equal_speeds
        """The newest speeds that all ranks are sure to know at this step. `_divisions` may have newer ones."""
        self.num_drawn = 0
        """The number of the next batch, which is one more than the highest that has been drawn."""
        self.num_steps = 0
        """The number of calls of `end_step`."""

        self._pending: Handle | None = None
        """The all-gather in flight."""
        self._first_open_step = 0
        """The number of the first batch whose division the all-gather in flight may change."""
        self._sent_at_step = 0
        """The value of `num_steps` at which the last all-gather started."""
        self._next_gather = 1
        """The value of `num_steps` at which the next all-gather starts."""
        self._interval = 1
        """The number of steps between two all-gathers."""

        # These are sums over this rank's timed steps, in which older steps count less.
        self._rows = 0.0
        self._seconds = 0.0
        """The time that grows with the rows, as opposed to `_fixed_seconds`."""
        self._steps = 0.0
        self._fixed_seconds = 0.0

        self._num_timed = 0
        """The number of steps in which this rank has been timed."""
        self._timed_at = self._communicator.clock.now()
        """The time at which this rank was last timed, or last asked for a retry."""
        self._has_retried = False
        """Whether this rank has asked for a retry because only its warm-up had been timed."""
        self._step_seconds = 0.0
        """The predicted time of a typical batch under the best division."""

        self._blocked_seconds = algorithm.stats.blocked_seconds
        """The total time that this rank had waited when the last all-gather started."""
        self._latest_step: StepTime | None = None
        """The next value of `recent_step`. It is held back, because the ranks may `settle` at different steps."""
        self.recent_step: StepTime | None = None
        """The times of a step between two recent all-gathers. After `end_step`, they are the same on all ranks."""

    def continue_with(self, algorithm: Stepper) -> None:
        """Adopts an algorithm, which may replace an earlier one. All ranks call it before they draw the same batch."""
        self.algorithm = algorithm
        settings = getattr(algorithm, "settings", None)  # Only some algorithms have the options read below.
        worker_of_rank = algorithm.worker_of_rank
        self._forced_speeds: tuple[Speed, ...] = ()
        """Speeds that give all rows to one worker if the option `only_worker` names one, and otherwise empty."""
        only_worker = getattr(settings, "only_worker", None)
        if only_worker is not None:
            # The run may have been resumed with fewer workers.
            only_worker = min(only_worker, max(worker_of_rank))
            self._forced_speeds = tuple(
                Speed(seconds_per_row=1.0 if worker == only_worker else math.inf) for worker in worker_of_rank
            )
        num_ranks = len(worker_of_rank)
        self.follow_speeds = algorithm.follows_shares and num_ranks > 1 and only_worker is None
        """Whether the ranks share their speeds and divide by them."""
        # An all-gather may queue behind the algorithm's messages, which may be in flight for `delay_steps` steps.
        self._lag = 1 + int(getattr(settings, "delay_steps", 0))
        """The number of steps that an all-gather is given to arrive."""

    @property
    def recent_shares(self) -> list[float]:
        """Each rank's share of a typical batch at about this step. It is the same on all ranks."""
        return [rows / self.typical_rows for rows in self._divide(self.typical_rows, self._agreed_speeds)]

    def by_agreed_speeds(self, num_rows: int) -> tuple[int, ...]:
        """Returns each rank's rows of an evaluation, which has none of a step's fixed costs.

        All ranks get the same result after the same step.
        """
        return self._divide(num_rows, _per_row(self._agreed_speeds))

    def _divide(self, num_rows: int, speeds: tuple[Speed, ...]) -> tuple[int, ...]:
        """Returns each rank's number of rows. It ignores `speeds` if one worker must compute all rows."""
        return divide(num_rows, self._forced_speeds or speeds, self.min_rows, self.least)

    @property
    def own_speed(self) -> Speed:
        """This rank's recent speed. Its times are 0 until a step has been timed."""
        if not self._steps:
            return Speed(0.0)
        return Speed(self._seconds / self._rows, self._fixed_seconds / self._steps)

    def change_unit(self, typical_rows: int) -> None:
        """Changes what a row is, say from a micro-batch to a sample. The same batch now has `typical_rows` rows."""
        self._rows *= typical_rows / self.typical_rows  # This converts `own_speed` to the new unit.
        self.typical_rows = typical_rows

    def begin_with(self, seconds_by_rank: Sequence[float]) -> None:
        """Sets the first speeds from an estimate of each rank's time for a whole typical batch.

        It does nothing if the ranks do not divide by speed, or if the estimates are missing or not all positive.
        """
        if self.follow_speeds and min(seconds_by_rank, default=0.0) > 0:
            speeds = tuple(Speed(seconds / self.typical_rows) for seconds in seconds_by_rank)
            # The estimate counts as one timed step of one row.
            self._rows = 1.0
            self._seconds = speeds[self._communicator.rank].seconds_per_row
            self._steps = 1.0
            self._add_division(first_step=0, speeds=speeds)

    def draw(self, num_rows: int, step: int | None = None) -> tuple[int, ...]:
        """Returns each rank's number of rows in a batch. It may wait for the other ranks' reports.

        Args:
            step: The batch's number, if it is not the next. All ranks get the same result for the same number.
        """
        batch_number = self.num_drawn if step is None else step
        self.num_drawn = max(self.num_drawn, batch_number + 1)
        # The all-gather in flight may change this batch's division.
        if batch_number >= self._first_open_step:
            self.settle()
        # The newest division that has begun applies. If it has been discarded, the oldest kept one stands in.
        begun = (division for division in reversed(self._divisions) if division.first_step <= batch_number)
        division = next(begun, self._divisions[0])
        counts = list(self._divide(num_rows, division.speeds))
        # The retries may date from before `continue_with` adopted an algorithm that does not follow speeds.
        if batch_number == division.first_step and self.follow_speeds:
            for rank in sorted(division.retried):
                self._give_part_if_idle(rank, counts)
        return tuple(counts)

    def _give_part_if_idle(self, rank: int, counts: list[int]) -> None:
        """Gives an idle rank `min_rows` of the largest local batch, or all of it if the rest would be too small.

        It changes `counts`, which holds each rank's number of rows, in place.
        """
        if not counts[rank] and max(counts) >= self.min_rows:
            donor = counts.index(max(counts))
            counts[rank] = self.min_rows if counts[donor] >= 2 * self.min_rows else counts[donor]
            counts[donor] -= counts[rank]

    def add_times(self, num_rows: float, seconds: float, fixed_seconds: float) -> None:
        """Updates this rank's speed with the times of one step. The call may come some steps late.

        `seconds` is the time that grows with `num_rows`, and `fixed_seconds` is the time that does not. Neither
        includes waiting for other ranks.
        """
        if not num_rows:
            return
        self._num_timed += 1
        self._timed_at = self._communicator.clock.now()
        # The first step replaces the estimate of `begin_with`, and the second replaces the first. Both of the replaced
        # times include a warm-up.
        if self._num_timed <= 2:
            self._decay_times(0.0)
        self._rows += num_rows
        self._seconds += seconds
        self._steps += 1
        self._fixed_seconds += fixed_seconds

    def _decay_times(self, factor: float) -> None:
        """Multiplies the weight of the steps that have been timed so far. A factor of 0 forgets them."""
        self._rows *= factor
        self._seconds *= factor
        self._steps *= factor
        self._fixed_seconds *= factor

    def end_step(self, after: Callable[[int, int], int] = add) -> None:
        """Counts a step. If an all-gather is due, it completes the previous one, which may wait, and starts the next.

        Args:
            after: `after(batch, n)` returns the number of the first batch of the step that is `n` steps after `batch`.
                The default adds the two, which is wrong if a step has several batches. Pass it also if you give `draw`
                the batches' numbers.
        """
        self.num_steps += 1
        if not self.follow_speeds or self.num_steps < self._next_gather:
            return
        self.settle()
        # All ranks have settled at this point, even if some did so earlier in `draw`, so these values agree.
        self.recent_step = self._latest_step
        self._agreed_speeds = self._divisions[-1].speeds
        # The first divisions are guesses, so waiting for a better one costs less than another step with them.
        lag = self._lag if self.num_steps > _NUM_HURRIED_STEPS else 0
        self._first_open_step = after(self.num_drawn, lag)
        self._start_gather(self._take_report())
        is_next_step_hurried = self.num_steps < _NUM_HURRIED_STEPS
        self._next_gather = self.num_steps + (1 if is_next_step_hurried else self._interval)
        if self._steps > 1e-9:  # The times of an idle rank must not underflow.
            self._decay_times(_MEMORY)

    def _take_report(self) -> _Report:
        """Returns this rank's report, and begins to count its waiting anew."""
        blocked_seconds = self.algorithm.stats.blocked_seconds
        speed = self.own_speed
        report = _Report(
            seconds_per_row=speed.seconds_per_row,
            fixed_seconds=speed.fixed_seconds,
            asks_for_retry=float(self._asks_for_retry()),
            first_open_step=self._first_open_step,
            waiting_seconds=(blocked_seconds - self._blocked_seconds) / (self.num_steps - self._sent_at_step),
            split_cost=self.split_cost,
            ranks_on_host=self._communicator.local_size,
        )
        self._blocked_seconds = blocked_seconds
        self._sent_at_step = self.num_steps
        return report

    def _start_gather(self, report: _Report) -> None:
        """Starts to gather the reports, by averaging a table of zeros in which each rank fills its own line."""
        table = torch.zeros(self._communicator.size, len(report), dtype=torch.float64, device="cpu")
        table[self._communicator.rank] = table.new_tensor(list(report))
        # The ranks match their averages by name, and `number` tells apart the algorithms of one communicator.
        self._pending = self._communicator.average_async(table.flatten(), f"shares.{self.algorithm.number}")

    def _asks_for_retry(self) -> bool:
        """Decides whether this rank asks for a part in order to be timed again, and records the request.

        The answer matters only while the rank is too slow to get a local batch. If its smallest local batch would delay
        a step by 1 s, it asks every 50 s (`_RETRY_SHARE`). It also asks once if only its warm-up has been timed.
        """
        now = self._communicator.clock.now()
        # This is how much longer a step would take if this rank had the smallest local batch. It may be negative.
        delay = self.own_speed.seconds_for(self.min_rows) - self._step_seconds
        has_only_warm_up = self._num_timed == 1 and not self._has_retried
        affordable_delay = _RETRY_SHARE * (now - self._timed_at)
        asks = has_only_warm_up or affordable_delay >= delay
        if asks:
            self._timed_at = now  # The retry may be many steps away, and the rank should not keep asking.
        self._has_retried |= has_only_warm_up
        return asks

    def settle(self) -> None:
        """Waits for the all-gather in flight, if there is one, and applies its reports. Call it before the job ends.

        The reports update the division of later batches, and the interval between all-gathers.
        """
        if (pending := self._pending) is None:
            return
        self._pending = None
        reports = self._wait_for_reports(pending)
        self._interval = self._lag + 1  # Even the shortest interval gives an all-gather time to arrive.
        if not any(report.is_timed for report in reports):
            return

        # The average may have rounded the whole numbers of a report.
        first_step = round(max(report.first_open_step for report in reports))
        retried = frozenset(rank for rank, report in enumerate(reports) if report.asks_for_retry > 0.5)
        speeds = self._speeds_from(reports)
        self._add_division(first_step, speeds, retried)
        self._latest_step = self._step_from(reports, speeds)

        wanted_interval = math.ceil(_SECONDS_BETWEEN_GATHERS / self._step_seconds)
        # Early in a job, the interval grows with the number of steps so far.
        longest_interval = min(_MAX_STEPS_BETWEEN_GATHERS, self._sent_at_step + self._lag)
        self._interval = max(self._interval, min(wanted_interval, longest_interval))

    def _step_from(self, reports: Sequence[_Report], speeds: Sequence[Speed]) -> StepTime:
        """Returns the times of a typical batch that the reports show."""
        # Only the ranks that have computed a whole micro-batch know what splitting one costs.
        split_cost = max(report.split_cost for report in reports)
        seconds_alone = [
            speed.fixed_seconds
            + math.ceil(self.typical_rows / round(report.ranks_on_host)) * speed.seconds_per_row / split_cost
            for report, speed in zip(reports, speeds, strict=True)
        ]
        return StepTime(
            computing=self._step_seconds,
            # The rank that finishes last waits only for the link.
            waiting=min(report.waiting_seconds for report in reports),
            alone=min(seconds_alone),
            fastest_rank=seconds_alone.index(min(seconds_alone)),
        )

    def _wait_for_reports(self, gather: Handle) -> list[_Report]:
        """Returns the reports of an all-gather in rank order, and counts the wait as blocked time."""
        algorithm = self.algorithm
        num_ranks = self._communicator.size
        with Timed(algorithm.stats, "blocked_seconds", self._communicator.clock, algorithm.device_timer):
            self._wait(gather)
            # The average has divided each rank's line by the number of ranks.
            table = (num_ranks * gather.wait()).view(num_ranks, -1).tolist()
        return [_Report(*line) for line in table]

    def _speeds_from(self, reports: Sequence[_Report]) -> tuple[Speed, ...]:
        """Returns the speed to assume for each rank. At least one rank must have been timed."""
        # A rank that has had no part yet is assumed to be as slow as the slowest, until it has been timed.
        # A `Speed` holds times and compares by `seconds_per_row` first, so the largest is the slowest.
        slowest = max(report.speed for report in reports if report.is_timed)
        speeds = [report.speed if report.is_timed else slowest for report in reports]
        # If a host's ranks form one worker, all wait while one of them updates the weights. Each of them therefore gets
        # the longest fixed time among them.
        pairs = list(zip(self.algorithm.worker_of_rank, speeds, strict=True))
        fixed_seconds: dict[int, float] = {}
        for worker, speed in pairs:
            fixed_seconds[worker] = max(speed.fixed_seconds, fixed_seconds.get(worker, -math.inf))
        return tuple(Speed(speed.seconds_per_row, fixed_seconds[worker]) for worker, speed in pairs)

    def _add_division(
        self, first_step: int, speeds: tuple[Speed, ...], retried: frozenset[int] = frozenset()
    ) -> None:
        """Adopts new speeds from `first_step` on if they shorten a step enough, and schedules the retries.

        Args:
            retried: The ranks that get a part of the batch `first_step` even if they are too slow for one.
        """
        old_speeds = self._divisions[-1].speeds
        # The old and the new division of a typical batch are both judged by the new speeds.
        old_seconds = seconds_of_step(self._divide(self.typical_rows, old_speeds), speeds)
        new_seconds = seconds_of_step(self._divide(self.typical_rows, speeds), speeds)
        is_better = old_seconds >= max(_MIN_GAIN * new_seconds, new_seconds + _MIN_SAVED_SECONDS)
        needs_retry = bool(retried) and not self.least  # With `least`, every rank gets a local batch anyway.
        if is_better or needs_retry:
            if self._divisions[-1].first_step == first_step:
                self._divisions.pop()
            self._divisions.append(_Division(first_step, speeds if is_better else old_speeds, retried))
        self._step_seconds = new_seconds  # This follows the new speeds even if the old division stays.


def _per_row(speeds: Sequence[Speed]) -> tuple[Speed, ...]:
    return tuple(Speed(speed.seconds_per_row) for speed in speeds)
