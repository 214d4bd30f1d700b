"""The description of an algorithm: where its parts are and which quantities it reports. It imports no torch or NumPy.

Code that plots, records, checks, replays, plans or documents algorithms uses their specs and never names an algorithm.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Any, Literal

from pushreduce.settings.section import Section


@dataclass(frozen=True)
class Quantity:
    """A quantity that one algorithm reports in addition to the common ones in `Stats`."""

    name: str
    """The key in `Stats.shown`, the run's record and its summary. Like other names of numbers, it includes the unit."""
    title: str
    """The title for display. TensorBoard truncates it after about thirty characters."""
    kind: Literal["counter", "distribution", "gauge"]
    """The kind of value.

    A counter is a running total (int), a distribution a running histogram of integers, and a gauge the latest float.
    """
    axis: str = ""
    """The meaning of a distribution's integers, or the unit of a counter or gauge."""


@dataclass(frozen=True, kw_only=True)
class AlgorithmSpec:
    """The description of one algorithm. Its parts are "module:name" strings, imported lazily to keep `--help` fast.

    Only the manual's tables use `payload_description`, `traffic_model_sizes`, `exact`, `straggler` and `choose_when`.
    A plug-in needs only `name`, `title`, `summary` and `implementation`.
    """

    name: str
    """The value of `--algorithm` that selects it."""
    title: str
    summary: str
    """A one-clause description for `--help`."""
    implementation: str
    """A subclass of `Algorithm`."""
    payload_description: str = ""
    """A description of the data that a worker sends."""
    traffic_model_sizes: float | None = None
    """The mean outgoing traffic per host and step, in model sizes, for many single-worker hosts and default settings.
    """
    payload_model_sizes: Callable[[Any, Sequence[Sequence[int]]], float | None] = lambda *_: None
    """Returns the size of a worker's payload, in model sizes, given the settings and the parameters' shapes.

    A run on a graph does not use it. It reports what the workers send on that graph.
    """
    memory_model_sizes: Callable[[Any], float | None] = lambda _: None
    """Returns the memory needed besides the model, gradients and optimizer, in model sizes, given the settings.

    A run on a graph does not use this either.
    """
    exact: str = ""
    """A description of the invariant that holds up to rounding, whatever the timing, with default settings."""
    straggler: str = ""
    """A description of how a slow worker affects the others."""
    choose_when: str = ""
    """A description of when to choose this algorithm."""
    drop_in: str | None = None
    """A subclass of `implementation` and `EarlyAverage`. `DistributedOptimizer` uses it instead of `implementation`."""
    settings: type[Section] | None = None
    """The class of the algorithm's settings, or None if it has no settings."""
    defaults_of_run: Callable[[Any, int, float], dict[str, Any]] | None = None
    """Returns, by name, the values that the implementation uses for unset settings whose default depends on the run.
    Its arguments are the settings, the number of workers and their Nesterov momentum (or 0).
    """
    oracle: str | None = None
    """A function (x0, events by rank, gradient, rule, settings, seed=) that returns the final parameters by rank.
    See `oracles/global_view.py`.
    """
    cost_model: str | None = None
    """A sequence of `timeline.Variant`, which are the configurations that `pushreduce plan` predicts."""
    shows: tuple[Quantity, ...] = ()
    among_hosts: bool = True
    """Whether whole hosts may be its workers (`--worker host`)."""
    allows_sharding: Callable[[Any], bool] | None = None
    """Returns whether, with these settings, the ranks of each host may shard the model. The algorithm then gets only
    the weights after each update, and no gradients. It is None if no settings allow that.
    """
    is_baseline: bool = False
    """Whether the other algorithms are compared with this one. Exactly one algorithm is the baseline."""
    cost_model_of_settings: str | None = None
    """A function (name, options, settings) that returns the `timeline.Variant` for any settings of `streaming`."""
    has_outer_step: Callable[[Any], bool] = lambda _: False
    """Returns whether, with these settings, `finish()` moves the workers beyond their mean. The consensus distance
    then includes that step, and is no sign of lost accuracy.
    """
    implementation_of_settings: Callable[[Any], str | None] = lambda _: None
    """Returns the subclass of `Algorithm` that replaces `implementation` with these settings, or None."""

    @property
    def section(self) -> str:
        """The name of the algorithm's section in the settings."""
        return self.name.replace("-", "_")

    def load_implementation(self, settings: Any, *, drop_in: bool = False) -> Any:
        """Imports and returns the class for these settings, which may be None. See `drop_in` for that argument."""
        other = None if settings is None else self.implementation_of_settings(settings)
        return load(other or (drop_in and self.drop_in) or self.implementation)


def load(part: str) -> Any:
    """Imports and returns the object that "module:name" refers to."""
    return resolve_name(part)
