"""What a workload says of itself: its data sets, and where it is built. No torch, no NumPy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pkgutil import resolve_name
from typing import Any

from pushreduce.settings.section import Section
from pushreduce.workloads.metric import Metric


@dataclass(frozen=True)
class WorkloadSpec:
    """One kind of workload. `deal` is given as "module:name" and imported when it is needed."""

    name: str
    """Of its section of the settings."""
    datasets: tuple[str, ...]
    """The values of `--dataset` that are its."""
    summary: str
    """For `--help`: what its data sets are."""
    deal: str
    """(DataSettings, its section, seed=, size=) -> rank -> `contract.Workload`; opens the data set once."""
    metrics: tuple[Metric, ...]
    """What is measured beside the loss; the first is the headline, by which runs are compared."""
    default_model: str
    """What `--model` is where it is not given."""
    sample_noun: str
    """What a sample is, in the plural: images."""
    settings: type[Section] | None = None
    """Its section; None: it has no settings of its own."""
    uses: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Of the shared settings (`settings.DataSettings`) those that not all data sets use: with which of its they do."""

    def load_builder(self) -> Any:
        """The function that `deal` names."""
        return resolve_name(self.deal)

    def __hash__(self) -> int:
        return hash((self.name, self.datasets))
