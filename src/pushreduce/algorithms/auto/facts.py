"""The measurements and the description of a job from which settings are chosen. They are the same on all ranks.

A row is the unit in which ranks divide a batch: a sample, or a group of samples. A worker is what takes local steps: a
single rank, or all ranks of a host together. An outer step applies the workers' mean change to the model. A forecast is
a provisional step with a rank's own gradient, while the mean gradient is in flight.

A `Speed` predicts the time of one rank's step, as a fixed time plus a time for each row. `Speeds` is not its
plural, but a summary of how much the workers differ.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from pushreduce.algorithms.auto.candidates import SCALED
from pushreduce.algorithms.auto.speeds import EQUAL, Speeds, speeds_of
from pushreduce.algorithms.base.shares import Speed, divide, seconds_of_step
from pushreduce.compression.link_probe import Link

Pace = Literal["equal", "own", "any"]
"""Whether workers step at their own pace: they must ("own"), must not ("equal"), or the caller allows both ("any")."""
NEGLIGIBLE_SECONDS = 0.02
"""A wait that is too short to be worth hiding, because the arithmetic that would hide it takes as long."""
_NOISE_IN_SPEEDS = 1.25
"""Step times that differ by less than this factor, or by less than `NEGLIGIBLE_SECONDS`, are taken to be equal."""
_MIN_SHARE_OF_ROWS = 0.01
"""The least share of a timed step that a whole batch's rows are taken to cost. It guards against noisy timings."""


class Job(NamedTuple):
    """The description of a job whose ranks divide the batches that one machine would train on.

    A script describes its job only after the first choice, for which the defaults stand in.
    """

    batch_size: int = 1024
    """The number of rows in the batch of one optimizer step."""
    num_steps: float = math.inf
    """The number of steps to train, which is infinite if it is unknown."""
    least_rows: int = 0
    """The rows of each batch that every rank must compute."""
    may_take_own_pace: bool = False
    """Whether each rank may instead take whole batches at its own pace."""
    timed_rows: int | None = None
    """The number of rows for which `Facts.seconds_by_rank` was measured. None stands for a whole batch."""
    whole_seconds: Sequence[float] = ()
    """Each rank's time for a whole batch, if that has been measured too."""
    computed_rows: int | None = None
    """The rows that all ranks together compute for a batch, if several compute the same ones."""
    differences: tuple[str, ...] = ()
    """Clauses that say what differs from one machine's training even if the ranks average their gradients exactly."""
    rests_on_checks: bool = False
    """Whether only equivalence checks in some steps have shown that the batches can be divided exactly."""
    follows_ddp: bool = False
    """Whether the job should match a script under DDP, rather than one machine. See `of_ddp`."""
    compares_ranks: bool = False
    """Whether the loss compares features from several ranks, which must then have the same weights."""
    has_uneven_steps: bool = False
    """Whether the micro-batches differ clearly in size, as those of padded texts do."""

    @classmethod
    def of_ddp(cls, num_ranks: int) -> Job:
        """Returns the job of a DDP script. Each rank's own batch counts as one row, which no other rank can take."""
        return cls(batch_size=num_ranks, least_rows=1, timed_rows=1, follows_ddp=True)


@dataclass(frozen=True)
class Facts:
    """All inputs of the rules in `options.py`, and the quantities that follow from them."""

    link: Link
    """The times of a float32 average among all ranks."""
    link_in: Callable[[int], Link]
    """Returns the times of an average among the workers in a number of bits. It may have to time one, collectively."""
    num_elements: int
    """The number of weights that the ranks synchronise."""
    seconds_by_rank: Sequence[float]
    """The time of each rank's step without communication."""
    ranks_on_host: Sequence[int]
    """The number of ranks on each rank's host. Hosts with two GPUs and with one give [2, 2, 1]."""
    job: Job | None = None
    """The job whose batches the ranks divide, or None if each rank has batches of its own."""
    pace: Pace = "equal"
    outer: str = SCALED
    """The outer step that local steps would use."""
    offloads: bool = False
    """Whether some GPU has no room for the state of outer steps."""
    host_of_rank: Sequence[int] | None = None
    """The index of each rank's host if each host would be one worker, or None if each rank would be one."""
    host_seconds: float = 0.0
    """The time that the exchange within a host adds to each of its local steps."""
    obstacle_to_hosts: str = ""
    """The reason why hosts with several ranks cannot be workers, or ""."""
    may_oscillate: bool = False
    """Whether the optimizer is SGD with so much momentum that the whitened outer step needs a low `outer_floor`."""

    @property
    def worker_of_rank(self) -> Sequence[int]:
        """The index of the worker to which each rank belongs."""
        return self.host_of_rank or range(len(self.ranks_on_host))

    @property
    def num_workers(self) -> int:
        return max(self.worker_of_rank) + 1

    @property
    def is_one_host(self) -> bool:
        """Whether all ranks are on the same host."""
        return self.ranks_on_host[0] == len(self.ranks_on_host)

    @property
    def can_compare_hosts(self) -> bool:
        """Whether the job can be compared with its fastest host alone. That needs several hosts and measured times."""
        return not self.is_one_host and min(self.seconds_by_rank) > 0

    @property
    def seconds_of_workers(self) -> list[float]:
        """The step time of each rank's worker, which is that of its slowest rank. It is indexed by rank."""
        slowest: dict[int, float] = {}
        for worker, seconds in zip(self.worker_of_rank, self.seconds_by_rank, strict=True):
            slowest[worker] = max(seconds, slowest.get(worker, seconds))
        return [slowest[worker] for worker in self.worker_of_rank]

    @property
    def speeds(self) -> Speeds:
        """The workers' relative speeds. They count as equal if the workers must keep pace, or differ only by noise."""
        # On one host, times that differ are more often due to shared cores than to unequal devices.
        if self.pace == "equal" or (self.pace == "any" and self.is_one_host):
            return EQUAL
        seconds = self.seconds_of_workers
        return speeds_of(seconds) if are_unequal(seconds) else EQUAL

    @property
    def step_seconds(self) -> float:
        """The time of a step that the ranks take together, without communication."""
        return max(self.seconds_by_rank) if self.job is None else self.batch.divided

    @cached_property
    def batch(self) -> BatchTimes:
        """The predicted times to compute one batch of `job`, which must not be None."""
        assert self.job is not None
        size = self.job.batch_size
        speeds = _fit_speeds(self.job, self.seconds_by_rank)
        # `divide` gives each rank a number of rows, such that the last one finishes as early as possible.
        counts = divide(self.job.computed_rows or size, speeds, min_rows=1, least=self.job.least_rows)
        # A host that trains alone divides the batch equally among its own ranks.
        pairs = zip(speeds, self.ranks_on_host, strict=True)
        seconds_alone = [speed.seconds_for(math.ceil(size / num_ranks)) for speed, num_ranks in pairs]
        return BatchTimes(
            divided=seconds_of_step(counts, speeds),
            by_rank=[speed.seconds_for(size) for speed in speeds],
            alone=min(seconds_alone),
        )


class BatchTimes(NamedTuple):
    """The predicted times, in seconds and without communication, to compute one machine's batch in several ways.

    For example, two hosts with one rank each need 1 s and 3 s for a batch of 32 rows. They divide it into 24 and 8
    rows, so `divided` is 0.75, `by_rank` is [1, 3] and `alone` is 1.
    """

    divided: float
    """The time if all ranks divide the batch by their speeds."""
    by_rank: list[float]
    """The time in which each rank would compute the whole batch."""
    alone: float
    """The time in which the fastest host would compute the whole batch."""


def are_unequal(seconds: Sequence[float]) -> bool:
    """Returns whether the longest and the shortest of these times differ by more than noise."""
    return max(seconds) >= max(_NOISE_IN_SPEEDS * min(seconds), min(seconds) + NEGLIGIBLE_SECONDS)


def _fit_speeds(job: Job, seconds_by_rank: Sequence[float]) -> tuple[Speed, ...]:
    """Returns each rank's speed, as the line through its times for the timed rows and for a whole batch.

    For example, 0.3 s for 8 rows and 0.9 s for 32 give 0.025 s per row and a fixed 0.1 s. Without the second
    measurement, a step's time is taken to be in proportion to its rows.
    """
    size = job.batch_size
    timed_rows = job.timed_rows or size
    if not job.whole_seconds or timed_rows >= size:
        return tuple(Speed(seconds_per_row=seconds / timed_rows) for seconds in seconds_by_rank)
    speeds = []
    for seconds, whole_seconds in zip(seconds_by_rank, job.whole_seconds, strict=True):
        measured_slope = (whole_seconds - seconds) / (size - timed_rows)
        slope = max(measured_slope, _MIN_SHARE_OF_ROWS * seconds / size)
        per_row = min(slope, seconds / timed_rows)  # The fixed time must not be negative.
        speeds.append(Speed(seconds_per_row=per_row, fixed_seconds=seconds - timed_rows * per_row))
    return tuple(speeds)
