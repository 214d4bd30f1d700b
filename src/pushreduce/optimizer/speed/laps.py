"""The record of how a rank has spent some steps, and the comparison of all ranks' records with one host alone."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from operator import add
from typing import NamedTuple

MIN_USEFUL_SPEED_UP = 1.1
"""The speed-up below which the user is warned."""
_UNEQUAL_SPEEDS = 1.25
"""The ratio of two ranks' speeds from which one counts as slower."""
_MIN_TIMED_SHARE = 0.05


class Lap(NamedTuple):
    """How one rank has spent some consecutive steps. Laps can be added, and times are in seconds."""

    seconds: float = 0.0
    """The wall-clock time, with all that has happened between the steps."""
    steps: float = 0.0
    work: float = 0.0
    """The samples that the rank has computed, in any unit that all ranks share."""
    useful_work: float = 0.0
    """The same, but divided by the number of ranks that have computed the same samples."""
    passes: float = 0.0
    """The time that one machine would need for `work`."""
    assumed_passes: float = 0.0
    """The portion of `passes` that was timed on parts of batches, without any whole batch to compare them with."""
    serial: float = 0.0
    """The time that one machine would spend on these steps too, however they are divided."""
    evaluation: float = 0.0
    """The evaluations and checkpoints that are not divided among the ranks."""
    divided_evaluation: float = 0.0
    small_parts: float = 0.0
    """The time by which parts of micro-batches take longer than their share of whole ones."""
    cores: float = 0.0
    """The time for which the script's own work has waited for a CPU core."""
    stragglers: float = 0.0
    """The waits for a rank that is still computing."""
    link: float = 0.0
    calls: float = 0.0
    num_calls: float = 0.0
    arithmetic: float = 0.0
    bookkeeping: float = 0.0
    set_up: float = 0.0
    files: float = 0.0

    def plus(self, other: Lap) -> Lap:
        return Lap(*map(add, self, other, strict=False))

    def times(self, factor: float) -> Lap:
        return Lap(*(factor * value for value in self))

    @property
    def waiting(self) -> float:
        """The time of all waits for other ranks."""
        return self.stragglers + self.link + self.calls + self.files

    @property
    def computing(self) -> float:
        """The time that the passes have really taken."""
        return self.passes + self.small_parts + self.cores

    @property
    def in_script(self) -> float:
        """The time of the script's own work."""
        return self.computing + self.serial + self.evaluation + self.divided_evaluation


class Delay(Enum):
    """The reasons why n equal hosts are less than n times as fast as one."""

    START_UP = auto()
    MEASURING = auto()
    LINK = auto()
    CALLS = auto()
    FILES = auto()
    SLOWER_HOST = auto()
    UNEVEN_PARTS = auto()
    IDLE_RANKS = auto()
    SMALL_PARTS = auto()
    SHARED_CORES = auto()
    OWN_WORK = auto()
    SERIAL_WORK = auto()
    EVALUATIONS = auto()


class Comparison:
    """Compares some steps of a job with its fastest host alone, from one lap of each rank.

    Args:
        laps: The ranks' laps, of which at least one has work. They need not have begun or ended together.
        ranks_on_host: The number of ranks on each rank's host.
    """

    def __init__(self, laps: Sequence[Lap], ranks_on_host: Sequence[int]) -> None:
        self.seconds = laps[0].seconds
        stretched = [lap.times(self.seconds / lap.seconds) if lap.seconds else lap for lap in laps]
        self.laps = _with_cost_of_splits(stretched)
        """The laps, stretched to the time of rank 0's."""
        self.work = sum(lap.useful_work for lap in self.laps)
        self._seconds_per_work = {
            rank: lap.passes / lap.work for rank, lap in enumerate(self.laps) if lap.work
        }
        alone = {rank: self._seconds_alone(rank, ranks_on_host[rank]) for rank in self._seconds_per_work}
        self.fastest_rank = min(alone, key=alone.__getitem__)
        self.slowest_rank = max(self._seconds_per_work, key=self._seconds_per_work.__getitem__)
        self.seconds_alone = alone[self.fastest_rank]
        self.divisible_share = 1 - ranks_on_host[self.fastest_rank] / len(laps)
        """The share of that host's time which a perfect division among all ranks would save."""
        self.busiest = min(self.laps, key=lambda lap: lap.waiting)
        """The lap of the rank that sets the pace, and so waits least."""

    @property
    def speed_up(self) -> float:
        """The job's samples per second over those of the fastest host alone."""
        return self.seconds_alone / self.seconds

    @property
    def assumes_proportion(self) -> bool:
        """Whether the speed-up holds only if a batch's time is in proportion to its samples."""
        return all(lap.assumed_passes > lap.passes / 2 for lap in self.laps if lap.work)

    def _seconds_alone(self, rank: int, num_ranks: int) -> float:
        """Returns the time that a host with `num_ranks` ranks like this one would need for the same work."""
        lap = self.laps[rank]
        divisible = (lap.passes + lap.divided_evaluation) * self.work / (lap.work * num_ranks)
        # Either all ranks evaluate and save, or one does so while the others wait.
        evaluation = max(
            other.evaluation * self._relative_speed(other_rank, rank)
            for other_rank, other in enumerate(self.laps)
        )
        return divisible + lap.serial + evaluation

    def _relative_speed(self, rank: int, faster_rank: int) -> float:
        """Returns the speed of a rank as a share of another's, or 1 if it is unknown or not lower."""
        seconds_per_work = self._seconds_per_work.get(rank, 0.0)
        if seconds_per_work <= self._seconds_per_work[faster_rank]:
            return 1.0
        return self._seconds_per_work[faster_rank] / seconds_per_work

    def delays(self) -> dict[Delay, float]:
        """Returns the seconds by which each cause has made the job longer than a perfect division would be."""
        lap = self.busiest
        perfect_passes = self.work * min(self._seconds_per_work.values()) / len(self.laps)
        return {
            Delay.MEASURING: lap.set_up,
            Delay.LINK: lap.link,
            Delay.CALLS: lap.calls,
            Delay.FILES: lap.files,
            self._cause_of_imbalance(): lap.passes + lap.stragglers - perfect_passes,
            Delay.SMALL_PARTS: lap.small_parts,
            Delay.SHARED_CORES: lap.cores,
            Delay.OWN_WORK: lap.arithmetic + lap.bookkeeping,
            Delay.SERIAL_WORK: self.divisible_share * lap.serial,
            Delay.EVALUATIONS: self.divisible_share * lap.evaluation,
        }

    def _cause_of_imbalance(self) -> Delay:
        # A rank that has hardly computed has been timed only while it was warming up.
        is_timed = self.laps[self.slowest_rank].computing > _MIN_TIMED_SHARE * self.seconds
        if is_timed and _UNEQUAL_SPEEDS * self._relative_speed(self.slowest_rank, self.fastest_rank) < 1:
            return Delay.SLOWER_HOST
        equal_work = self.work / len(self.laps)
        if any(lap.useful_work <= max(lap.work, equal_work) / 2 for lap in self.laps):
            return Delay.IDLE_RANKS
        return Delay.UNEVEN_PARTS


def is_low(speed_up: float) -> bool:
    """Returns whether a speed-up, as it is printed, calls for a warning."""
    return round(speed_up, 2) < MIN_USEFUL_SPEED_UP


def _with_cost_of_splits(laps: list[Lap]) -> list[Lap]:
    """Gives the ranks that have timed no whole micro-batch the cost of splitting one that the others have measured."""
    measured = [lap for lap in laps if lap.small_parts]
    if not measured:
        return laps
    small_parts = sum(lap.small_parts for lap in measured)
    share = small_parts / (small_parts + sum(lap.passes - lap.assumed_passes for lap in measured))
    return [
        lap._replace(
            passes=lap.passes - share * lap.assumed_passes,
            assumed_passes=0.0,
            small_parts=lap.small_parts + share * lap.assumed_passes,
        )
        for lap in laps
    ]


def with_stragglers(lap: Lap, seconds: float, earlier: Lap) -> Lap:
    """Returns the lap, in which up to `seconds` of the waits count as those for slower ranks.

    Args:
        earlier: An earlier lap in which some of these waits may have been. They are then subtracted from this one.
    """
    link = lap.link + max(earlier.link, 0.0)
    calls = lap.calls + max(earlier.calls, 0.0)
    share = min(seconds / (link + calls), 1.0) if link + calls else 0.0
    return lap._replace(
        stragglers=share * (link + calls), link=lap.link - share * link, calls=lap.calls - share * calls
    )
