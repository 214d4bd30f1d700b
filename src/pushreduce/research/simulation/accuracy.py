"""The measured accuracy of each variant relative to the baseline, by number of workers, on IID or non-IID data.

This module decides whether a measured difference counts as "kept" or "lost", and how it carries over to other numbers
of workers. All measurements come from small image classifiers on Fashion-MNIST. They are stored in `accuracies.csv`
next to this file, which the repository's `scripts/algorithms --write` generates from the experiments' results.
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
"""The default tolerated loss in points of top-1 accuracy. It is the smallest loss that three seeds can detect."""

Verdict = Literal["kept", "lost", "open"]


@dataclass(frozen=True)
class Measurement:
    """A variant's top-1 accuracy minus the baseline's in one experiment, in percentage points and paired by seed."""

    options: str
    """The command-line options that identify the variant, as in `Variant.options`."""
    num_workers: int
    is_skewed: bool
    """Whether the data were non-IID, with a Dirichlet(0.1) partition that gives each worker mostly a few classes."""
    points: float
    half_width: float
    """The half-width of the 95 % confidence interval of the mean."""
    num_seeds: int
    experiment: str

    def verdict(self, tolerance: float) -> Verdict:
        """Returns "kept" or "lost" if the whole interval is on one side of the tolerance, and "open" otherwise."""
        if self.points - self.half_width >= -tolerance:
            return "kept"
        return "lost" if self.points_at_best < -tolerance else "open"

    @property
    def points_at_best(self) -> float:
        """The upper end of the confidence interval."""
        return self.points + self.half_width

    def __str__(self) -> str:
        return f"{self.points:+.2f} ± {self.half_width:.2f}"


@cache
def measurements() -> tuple[Measurement, ...]:
    """Returns all measurements that ship with the package."""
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
    """The accuracy evidence for IID or non-IID data, judged with a tolerance in points of top-1 accuracy."""

    is_skewed: bool = False
    tolerance: float = TOLERANCE
    measured: Sequence[Measurement] = field(default_factory=measurements)

    def of(self, variant: Variant) -> list[Measurement]:
        """Returns one measurement for each measured number of workers, in ascending order.

        If several experiments cover the same number, the one that proves the largest loss is used, which is the one
        with the lowest upper bound. A host that acts as one worker counts like any other worker.
        """
        options = variant.options.removesuffix(" --worker host")
        own = [
            accuracy
            for accuracy in self.measured
            if (accuracy.options, accuracy.is_skewed) == (options, self.is_skewed)
        ]
        own.sort(key=lambda accuracy: (accuracy.num_workers, accuracy.points_at_best))
        return [next(same) for _, same in groupby(own, lambda accuracy: accuracy.num_workers)]

    def at(self, variant: Variant, num_workers: int) -> Measurement | None:
        """Returns the measurement with exactly this number of workers, or None."""
        return next((accuracy for accuracy in self.of(variant) if accuracy.num_workers == num_workers), None)

    def evidence(self, variant: Variant, num_workers: int) -> Measurement | None:
        """Returns the measurement that decides the verdict for this number of workers, or None if there is none.

        The loss of accuracy is assumed to grow with the number of workers. A loss with fewer workers therefore implies
        a loss here. Failing that, accuracy that was kept with more workers is also kept here. Other measurements with a
        different number of workers are not evidence.
        """
        measured = self.of(variant)
        for accuracy in reversed(measured):
            if accuracy.num_workers <= num_workers and accuracy.verdict(self.tolerance) == "lost":
                return accuracy
        for accuracy in measured:
            if accuracy.num_workers >= num_workers and accuracy.verdict(self.tolerance) == "kept":
                return accuracy
        return self.at(variant, num_workers)

    def verdict(self, variant: Variant, num_workers: int) -> Verdict | None:
        """Returns the verdict for this number of workers, or None if no measurement applies."""
        decisive = self.evidence(variant, num_workers)
        return None if decisive is None else decisive.verdict(self.tolerance)
