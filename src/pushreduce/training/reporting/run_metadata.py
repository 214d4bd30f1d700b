"""What a run's algorithm and workload declared of themselves, as its record keeps it for whoever reads it later."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from pushreduce.algorithms.base.spec import Quantity
from pushreduce.workloads.metric import Metric


@dataclass(frozen=True)
class RunMetadata:
    """What there is to record, show and compare, beside what every run has."""

    metrics: tuple[Metric, ...]
    """Of the workload; the first is the headline."""
    shows: tuple[Quantity, ...]
    """Of the algorithm."""
    sample_noun: str
    """What a sample is, in the plural."""

    @property
    def headline(self) -> Metric:
        return self.metrics[0]

    def to_json(self) -> dict[str, Any]:
        return {
            "metrics": [asdict(each) for each in self.metrics],
            "shows": [asdict(each) for each in self.shows],
            "sample_noun": self.sample_noun,
        }

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> RunMetadata:
        """The inverse of `to_json`; more entries are left alone.

        Raises:
            ValueError: it is not what `to_json` made.
        """
        try:
            return cls(
                metrics=tuple(Metric(**each) for each in content["metrics"]),
                shows=tuple(Quantity(**each) for each in content["shows"]),
                sample_noun=content["sample_noun"],
            )
        except (KeyError, TypeError) as error:
            raise ValueError(f"not what a run declares ({error}): was it made by another version?") from error
