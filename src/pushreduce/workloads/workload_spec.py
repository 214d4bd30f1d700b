"""The declaration of a workload: its data sets, metrics and builder. This module imports neither torch nor NumPy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pkgutil import resolve_name
from typing import Any

from pushreduce.settings.section import Section
from pushreduce.workloads.metric import Metric


@dataclass(frozen=True)
class WorkloadSpec:
    """The registry entry of one kind of workload."""

    name: str
    """The name of the workload and of its settings section."""
    datasets: tuple[str, ...]
    """The values of `--dataset` that select this workload."""
    summary: str
    """A description of its data sets for `--help`."""
    builder: str
    """The function that opens and partitions the data set, given as "module:name" and imported on first use.

    It takes (DataSettings, the workload's own settings, seed=, size=) and returns a function from a rank to its
    `interface.Workload`.
    """
    metrics: tuple[Metric, ...]
    """The validation metrics besides the loss. The first is the headline metric, by which runs are compared."""
    default_model: str
    """The model that is used if `--model` is not given."""
    sample_noun: str
    """The plural noun for the samples, such as "images"."""
    settings: type[Section] | None = None
    """The class of the workload's own settings section, or None if it has none."""
    uses: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each field of `DataSettings` that only some data sets use, the data sets of this workload that use it."""

    def load_builder(self) -> Any:
        """Imports and returns the function that opens and partitions the data set."""
        return resolve_name(self.builder)

    def __hash__(self) -> int:
        return hash((self.name, self.datasets))
