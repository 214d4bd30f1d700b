"""Which variants kept the baseline's accuracy in the experiments, by number of workers and by how alike their data are.

Owns the rule by which a measured difference says "kept" or "lost", and what it says of another number of workers. The
measurements are in `accuracies.csv` beside this file, which `scripts/algorithms --write` makes of the experiments.
"""

from __future__ import annotations

import csv
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.resources import files
from itertools import groupby
from typing import Literal

from pushreduce.communication.simulated.cluster.timeline import Variant

FILE = "accuracies.csv"
TOLERANCE = 0.5
"""Points of top-1 that may be lost, unless the user says otherwise: what three seeds can tell from nothing."""
EPOCHS_PER_POINT = 4.0
"""The factor on the epochs that makes up for a point of top-1: three times as many gained SGD-AR 0.79 points
(experiments/screening)."""

Verdict = Literal["kept", "lost", "open"]


@dataclass(frozen=True)
class Measurement:
    """Of one variant in one experiment: its top-1 less the baseline's, paired by seed."""

    options: str
    """As of `Variant`."""
    num_workers: int
    is_skewed: bool
    """Whether a worker's data were mostly of a few classes: Dirichlet(0.1)."""
    points: float
    half_width: float
    """Of the mean's 95 % interval."""
    num_seeds: int
    experiment: str

    def verdict(self, tolerance: float) -> Verdict:
        """Kept or lost where the whole interval says so; open where there are too few seeds to tell."""
        if self.points - self.half_width >= -tolerance:
            return "kept"
        return "lost" if self.points_at_best < -tolerance else "open"

    @property
    def points_at_best(self) -> float:
        """The upper end of the interval."""
        return self.points + self.half_width

    @property
    def epochs_factor(self) -> float:
        """How many times the baseline's epochs it needs for the same accuracy; a gain is taken for chance."""
        return float(EPOCHS_PER_POINT ** max(0.0, -self.points))

    def __str__(self) -> str:
        return f"{self.points:+.2f} ± {self.half_width:.2f}"


@cache
def measurements() -> tuple[Measurement, ...]:
    """All that the package brings."""
    lines = files(__package__).joinpath(FILE).read_text().splitlines()
    return tuple(
        Measurement(
            options=row["options"],
            num_workers=int(row["num_workers"]),
            is_skewed=row["data"] == "skewed",
            points=float(row["points"]),
            half_width=float(row["half_width"]),
            num_seeds=int(row["seeds"]),
            experiment=row["experiment"],
        )
        for row in csv.DictReader(lines)
    )


@dataclass(frozen=True)
class Accuracies:
    """What is known for one kind of data and one tolerance, in points of top-1."""

    is_skewed: bool = False
    tolerance: float = TOLERANCE
    measured: Sequence[Measurement] = field(default_factory=measurements)

    def of(self, variant: Variant) -> list[Measurement]:
        """One measurement for each number of workers that has any, fewest first; whole hosts are workers as others are.

        Of several experiments counts the one that proves the largest loss: whose interval ends lowest.
        """
        options = variant.options.removesuffix(" --worker host")
        own = [each for each in self.measured if (each.options, each.is_skewed) == (options, self.is_skewed)]
        own.sort(key=lambda each: (each.num_workers, each.points_at_best))
        return [next(same) for _, same in groupby(own, lambda each: each.num_workers)]

    def at(self, variant: Variant, num_workers: int) -> Measurement | None:
        """That with exactly so many workers."""
        return next((each for each in self.of(variant) if each.num_workers == num_workers), None)

    def charged(self, variant: Variant, num_workers: int) -> Measurement | None:
        """That whose loss is made up for by epochs: with so many workers, or the next larger number."""
        return next((each for each in self.of(variant) if each.num_workers >= num_workers), None)

    def evidence(self, variant: Variant, num_workers: int) -> Measurement | None:
        """That which decides what is said of a variant with so many workers; None: none does.

        The more workers, the more accuracy is lost. So what was lost with fewer is lost, else what was kept with more
        is kept, and other numbers say nothing.
        """
        measured = self.of(variant)
        for each in reversed(measured):
            if each.num_workers <= num_workers and each.verdict(self.tolerance) == "lost":
                return each
        for each in measured:
            if each.num_workers >= num_workers and each.verdict(self.tolerance) == "kept":
                return each
        return self.at(variant, num_workers)

    def verdict(self, variant: Variant, num_workers: int) -> Verdict | None:
        """None: not measured."""
        decisive = self.evidence(variant, num_workers)
        return None if decisive is None else decisive.verdict(self.tolerance)

    def kept_with(self, variant: Variant) -> int:
        """The largest number of workers with which it kept the accuracy; 0: with none."""
        kept = [each for each in self.of(variant) if each.verdict(self.tolerance) == "kept"]
        return max((each.num_workers for each in kept), default=0)
