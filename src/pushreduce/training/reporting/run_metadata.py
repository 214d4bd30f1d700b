"""The metrics and quantities that a run's workload and algorithm declare, as stored with the run's results."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from pushreduce.algorithms.base.spec import Quantity
from pushreduce.workloads.metric import Metric


@dataclass(frozen=True)
class RunMetadata:
    """Describes the values that a run records in addition to those that every run has."""

    metrics: tuple[Metric, ...]
    """The workload's metrics. The first is the headline metric, by which runs are compared."""
    shows: tuple[Quantity, ...]
    """The quantities that the algorithm reports."""
    sample_noun: str
    """The plural noun for the samples, such as "images"."""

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
        """Rebuilds the metadata from the output of `to_json`, ignoring additional entries.

        Raises:
            ValueError: `content` does not have the form that `to_json` returns.
        """
        try:
            return cls(
                metrics=tuple(Metric(**each) for each in content["metrics"]),
                shows=tuple(Quantity(**each) for each in content["shows"]),
                sample_noun=content["sample_noun"],
            )
        except (KeyError, TypeError) as error:
            raise ValueError(
                f"the run's metadata is invalid ({error}): check whether another version of pushreduce wrote it"
            ) from error
