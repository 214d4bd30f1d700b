"""The declaration of a workload: its data sets, metrics and builder. This module imports neither torch nor NumPy."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pkgutil import resolve_name
from typing import Any

from pushreduce.settings.section import Section
from pushreduce.workloads.settings import DataSettings


@dataclass(frozen=True)
class Metric:
    """A single number that measures a model's quality on the validation set."""

    name: str
    """The key in the metrics record, the summary and results.csv. It includes the unit, as in "top1_percent"."""
    title: str
    """The name for display, such as "top-1"."""
    unit: str = ""
    higher_is_better: bool = True
    form: str = "{:.2f}"
    """The format string for the value, without the unit."""
    definition: str = ""
    """Anything else that must match for two values to be comparable, such as the vocabulary. It may be empty."""

    def show(self, value: float | None) -> str:
        """Formats a value with its unit, or returns "-" for None."""
        return "-" if value is None else f"{self.form.format(value)} {self.unit}".rstrip()

    def describe(self, value: float) -> str:
        """Returns the title with a value that a user has given, such as "top-1 90 %"."""
        return f"{self.title} {value:g} {self.unit}".rstrip()

    @property
    def label(self) -> str:
        """The title followed by the unit, such as "top-1 %"."""
        return f"{self.title} {self.unit}".rstrip()

    @property
    def axis(self) -> str:
        """The label for a plot axis, such as "top-1 (%)" or "perplexity (lower is better)"."""
        remarks = [self.unit] if self.unit else []
        if not self.higher_is_better:
            remarks.append("lower is better")
        return f"{self.title} ({', '.join(remarks)})" if remarks else self.title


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
    check_paths: Callable[[DataSettings, Any], None] = lambda _data, _own: None
    """Raises ValueError if a path in the data settings or in the workload's own ones does not exist.

    A new run calls it before it imports torch, so it must import nothing slow itself.
    """

    def load_builder(self) -> Any:
        """Imports and returns the function that opens and partitions the data set."""
        return resolve_name(self.builder)

    def __hash__(self) -> int:
        return hash((self.name, self.datasets))
