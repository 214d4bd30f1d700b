"""All that `auto` knows when it chooses. It is the same on all ranks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from pushreduce.algorithms.auto.candidates import SCALED
from pushreduce.algorithms.auto.measurement import Link
from pushreduce.algorithms.auto.speeds import EQUAL, Speeds, speeds_of
from pushreduce.algorithms.base.shares import Speed, divide, seconds_of_step

Pace = Literal["equal", "own", "any"]
"""It is "own" if every worker must take its own pace, "equal" if none may, and "any" if the caller can do both."""
NEGLIGIBLE_SECONDS = 0.02
"""An all-reduce that is faster than this takes no longer than the arithmetic that would hide it."""
_NOISE_IN_SPEEDS = 1.25
"""Step times that differ by less than this factor, or by less than `NEGLIGIBLE_SECONDS`, are taken to be equal."""
_MIN_SHARE_OF_ROWS = 0.01


class Job(NamedTuple):
    """A job that has the batches of one machine. A script describes it only after the first choice."""

    batch_size: int = 1024
    num_steps: float = math.inf
    least_rows: int = 0
    """The rows of each batch that every rank must compute."""
    may_take_own_pace: bool = False
    sending_rows: int = 0
    """The most rows of a step's last pass, if the gradients leave during it. That hides some of their transfer."""
    timed_rows: int | None = None
    """The step times are for this many rows. By default, they are for a whole batch."""
    whole_seconds: Sequence[float] = ()
    """Each rank's time for a whole batch, if that has been measured too."""
    computed_rows: int | None = None
    """The rows that all ranks together compute for a batch, if several compute the same ones."""
    differences: tuple[str, ...] = ()
    """Clauses that say what differs from one machine's training even if the ranks average their gradients exactly."""
    rests_on_trials: bool = False
    """Whether only trials in some steps have shown that the batches can be divided exactly."""
    follows_ddp: bool = False
    """Whether the reference is a script under DDP instead. See `of_ddp`."""
    has_inexact_start: bool = False
    """Whether such a script has taken its first steps with another algorithm than exact all-reduce SGD."""
    compares_ranks: bool = False
    """Whether the loss compares features from several ranks, which must then have the same weights."""
    has_uneven_steps: bool = False
    """Whether the micro-batches differ clearly in size, as those of padded texts do."""
    imbalance: float = 1.0
    """The time of the busiest rank over that of an even division. It enters only the printed speed-up."""
    trial_batches: float = 0.0
    """What every rank computes in all trials of the job together, in whole batches."""

    @classmethod
    def of_ddp(cls, num_ranks: int) -> Job:
        """Returns the job of a DDP script. Each rank's own batch counts as one row, which no other rank can take."""
        return cls(batch_size=num_ranks, least_rows=1, sending_rows=1, timed_rows=1, follows_ddp=True)


@dataclass(frozen=True)
class Facts:
    link: Link
    num_elements: int
    seconds_by_rank: Sequence[float]
    """The time of each rank's step without communication."""
    ranks_on_host: Sequence[int]
    """The size of each rank's host."""
    job: Job | None = None
    """It is None if each rank has batches of its own."""
    is_timed: bool = True
    """Whether the step times are measured, and not assumed."""
    is_review: bool = False
    """Whether a part of the job has been trained with an earlier choice."""
    arithmetic_seconds: float = 0.0
    """The time to compress the whole model and take an outer step."""
    num_passes: int = 1
    """The backward passes in a step after which all-reduce SGD would average the gradients."""
    start_up_seconds: float = 0.0
    """What measuring and waiting have cost the job so far."""
    pace: Pace = "equal"
    outer: str = SCALED
    is_sharded: bool = False
    offloads: bool = False
    """Whether some GPU has no room for an outer state or for residuals."""
    host_of_rank: Sequence[int] | None = None
    """It is None unless the hosts are the workers that would take local steps."""
    host_seconds: float = 0.0
    """The time that the exchange within a host adds to each of its local steps."""
    obstacle_to_hosts: str = ""
    """Why hosts with several ranks cannot be workers, in words."""
    obstacle_to_forecast: str = ""
    unknown_optimizer: str = ""
    """The name of one that may need averaged gradients."""
    may_oscillate: bool = False

    @property
    def worker_of_rank(self) -> Sequence[int]:
        return self.host_of_rank or range(len(self.ranks_on_host))

    @property
    def num_workers(self) -> int:
        return max(self.worker_of_rank) + 1

    @property
    def is_one_host(self) -> bool:
        return self.ranks_on_host[0] == len(self.ranks_on_host)

    @property
    def can_compare_hosts(self) -> bool:
        """Whether the speed of the fastest host alone is known, and is not that of the whole job."""
        return self.is_timed and not self.is_one_host and min(self.seconds_by_rank) > 0

    @property
    def seconds_of_workers(self) -> list[float]:
        """The step time of each rank's worker, which is that of its slowest rank."""
        slowest = dict(sorted(zip(self.worker_of_rank, self.seconds_by_rank, strict=True)))
        return [slowest[each] for each in self.worker_of_rank]

    @property
    def speeds(self) -> Speeds:
        """Those of the workers, as far as they may take their own pace."""
        # On one host, times that differ are more often due to shared cores than to unequal devices.
        if self.pace == "equal" or (self.pace == "any" and self.is_one_host):
            return EQUAL
        seconds = self.seconds_of_workers
        return speeds_of(seconds) if _are_unequal(seconds) else EQUAL

    @property
    def has_unequal_steps(self) -> bool:
        """Whether the ranks' step times differ by more than noise."""
        return _are_unequal(self.seconds_by_rank)

    @cached_property
    def batch(self) -> BatchTimes:
        assert self.job is not None
        size = self.job.batch_size
        speeds = _fit(self.job, self.seconds_by_rank)
        counts = divide(self.job.computed_rows or size, speeds, 1, self.job.least_rows)
        pairs = zip(speeds, self.ranks_on_host, strict=True)
        alone = [speed.seconds_for(math.ceil(size / num_ranks)) for speed, num_ranks in pairs]
        return BatchTimes(
            speeds=speeds,
            divided=seconds_of_step(counts, speeds),
            largest_part=max(counts),
            by_rank=[each.seconds_for(size) for each in speeds],
            alone=min(alone),
            fastest_rank=alone.index(min(alone)),
        )


class BatchTimes(NamedTuple):
    """The seconds in which one machine's batch is computed."""

    speeds: tuple[Speed, ...]
    divided: float
    largest_part: int
    by_rank: list[float]
    alone: float
    """The time of the fastest host."""
    fastest_rank: int


def _are_unequal(seconds: Sequence[float]) -> bool:
    return max(seconds) >= max(_NOISE_IN_SPEEDS * min(seconds), min(seconds) + NEGLIGIBLE_SECONDS)


def _fit(job: Job, seconds_by_rank: Sequence[float]) -> tuple[Speed, ...]:
    """Without a second measurement, a step's time is taken to be in proportion to its rows."""
    size = job.batch_size
    rows = job.timed_rows or size
    if not job.whole_seconds or rows >= size:
        return tuple(Speed(each / rows) for each in seconds_by_rank)
    speeds = []
    for seconds, whole in zip(seconds_by_rank, job.whole_seconds, strict=True):
        slope = max((whole - seconds) / (size - rows), _MIN_SHARE_OF_ROWS * seconds / size)
        per_row = min(slope, seconds / rows)
        speeds.append(Speed(per_row, seconds - rows * per_row))
    return tuple(speeds)
