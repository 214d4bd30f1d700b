"""What an algorithm says of itself: where its parts are, and what it wants shown. No torch, no NumPy.

Whoever draws, records, checks, replays, plans or documents algorithms knows this and no algorithm by name.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import prod
from pkgutil import resolve_name
from typing import Any, Literal

from pushreduce.settings.section import Section


@dataclass(frozen=True)
class Quantity:
    """Something that an algorithm counts or measures, beside what all do (`contract.Stats`)."""

    name: str
    """In `Stats.shown`, the record and the summary; with its unit, as other names of numbers."""
    title: str
    """For people: at most some thirty characters, after which TensorBoard cuts."""
    kind: Literal["counter", "distribution", "gauge"]
    """A sum since the start (int); how often each whole number came, likewise; the newest value (float)."""
    axis: str = ""
    """What a distribution's whole numbers are; the unit of the others."""


@dataclass(frozen=True, kw_only=True)
class AlgorithmSpec:
    """One algorithm. Parts are given as "module:name" and imported when they are needed: `--help` answers at once."""

    name: str
    """Of `--algorithm`."""
    title: str
    summary: str
    """A clause for `--help`."""
    implementation: str
    """A subclass of `contract.Algorithm`."""
    payload_description: str
    """What a worker sends, for people."""
    traffic_model_sizes: float
    """What leaves a host in a step, in model sizes: the mean of many hosts of one worker, with default settings."""
    payload_model_sizes: Callable[[Any, Sequence[Sequence[int]]], float]
    """What a worker sends at a time, in model sizes, by the algorithm's settings and the parameters' shapes."""
    memory_model_sizes: Callable[[Any], float]
    """Memory beside model, gradients and optimizer, in model sizes, by its settings."""
    exact: str
    """What holds up to rounding whatever the timing, with default settings, for people."""
    straggler: str
    """What a slow worker costs the others, for people."""
    choose_when: str
    """For people."""
    drop_in: str | None = None
    """A subclass of `implementation` and of `early_average.EarlyAverage` for `DistributedOptimizer`; None: it uses `implementation`."""
    settings: type[Section] | None = None
    """Its section; None: it has no settings."""
    defaults_of_run: Callable[[Any, int, float], dict[str, Any]] | None = None
    """(its settings, workers, their Nesterov momentum or 0) -> what its page takes for settings that are left open, by
    name; None: no default depends on the run."""
    oracle: str | None = None
    """(x0, events by rank, gradient, rule, its settings, seed=) -> final parameters by rank; see `global_view.py`."""
    cost_model: str | None = None
    """A sequence of `timeline.Variant`: what `scripts/plan` predicts."""
    shows: tuple[Quantity, ...] = ()
    among_hosts: bool = True
    """Whether whole hosts may be its workers (`--worker host`)."""
    is_baseline: bool = False
    """What the others are measured against; one algorithm is."""

    @property
    def section(self) -> str:
        """The name of its section of the settings."""
        return self.name.replace("-", "_")


def num_factor_elements(rank: int, shape: Sequence[int]) -> int:
    """Of a parameter's two factors of that rank, or its own where they are no fewer."""
    return min(prod(shape), rank * (prod(shape[:1]) + prod(shape[1:])))


def load(part: str) -> Any:
    """The object that "module:name" names."""
    return resolve_name(part)
