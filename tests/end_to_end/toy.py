"""A toy algorithm in a single module, which shows everything that a new algorithm needs. It runs with every command:

    python tests/end_to_end/toy.py train --algorithm toy --toy-period 2

Workers take `toy_period` local steps, wait for the mean of all weights, and move the fraction `toy_pull` towards it.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from pushreduce.algorithms import register
from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector
from pushreduce.cli.main import main
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.settings.section import Section, SettingsError


@dataclass(frozen=True)
class ToySettings(Section):
    """The settings of the toy algorithm (used by `--algorithm toy` only)."""

    toy_period: int = 1
    """The number of local steps between two all-reduces of the weights."""
    toy_pull: float = 1.0
    """The fraction of the distance to the mean that a worker moves."""

    INTERVALS: ClassVar[dict[str, str]] = {"toy_period": "[1, inf)", "toy_pull": "(0, 1]"}

    def check(self) -> None:
        if self.toy_pull < 1.0 and self.toy_period == 1:
            raise SettingsError("--toy-pull below 1 needs local steps: set --toy-period above 1")


def make_implementation() -> type:
    """Returns the algorithm's class. It is defined here so that importing the module does not import torch."""
    from pushreduce.algorithms.families.weight_averaging import WeightAveraging

    class Toy(WeightAveraging):
        def __init__(self, model, optimizer, communicator, settings=None, *, seed=0, **shared: Any) -> None:
            super().__init__(model, optimizer, communicator, **shared)
            self.settings = settings or ToySettings()
            self._num_local_steps = 0  # The steps since the last all-reduce.

        def _step(self, num_samples: int) -> None:
            self._local_update()
            self._count_step(num_samples)
            self._after_local_step()

        def _after_local_step(self) -> None:
            self._num_local_steps += 1
            if self._num_local_steps == self.settings.toy_period:
                self.stats.counters["toy_averages"] += 1
                self.stats.distributions["toy_steps"][self._num_local_steps] += 1
                self._send()
                self._synchronise()

        def _send(self, *, finishing: bool = False) -> None:
            super()._send(finishing=finishing)
            self._num_local_steps = 0

        def _apply_mean(self, fragment) -> None:
            """Sets x <- x + pull (z - x). It is not called with a single worker."""
            difference = fragment.mean.sub_(fragment.sent)
            self.parameters.add_(difference, alpha=self.settings.toy_pull)
            self.stats.gauges["toy_distance"] = float(difference.norm())

    return Toy


def __getattr__(name: str) -> Any:
    if name == "Toy":
        return make_implementation()
    raise AttributeError(name)


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: ToySettings,
    *,
    seed: int,
) -> Vector:
    x = np.tile(x0.astype(np.float64), (len(events), 1))
    rules = [deepcopy(rule) for _ in events]
    positions = [0] * len(events)
    while any(position < len(trace) for position, trace in zip(positions, events, strict=True)):
        for rank, trace in enumerate(events):
            while (event := trace[positions[rank]])["event"] != "apply":
                positions[rank] += 1
                if event["event"] == "post":
                    continue
                g = gradient(rank, event["step"], x[rank].copy())
                x[rank] = rules[rank].update(x[rank], g, event["learning_rate"])
            positions[rank] += 1
        x += settings.toy_pull * (x.mean(axis=0) - x)
    return x


def _program(model: ClusterModel, parameter_bytes: Sequence[int], compute_seconds: Seconds) -> Timeline:
    average_seconds = model.average_seconds(sum(parameter_bytes), compute_seconds.shape[1])
    ends = np.cumsum(compute_seconds.max(axis=1) + average_seconds)
    # This variant has --toy-period 1, so every step ends with an all-reduce.
    return Timeline(compute_seconds, ends[:, None].repeat(compute_seconds.shape[1], axis=1))


VARIANTS = (Variant("Toy", "--algorithm toy", _program, demand=5.0),)

SPEC = AlgorithmSpec(
    name="toy",
    title="Toy",
    summary="local steps, then the mean of all weights",
    implementation=f"{__name__}:Toy",
    payload_description="the weights, by an all-reduce every few steps",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 2.0,
    exact="averaging conserves the mean of all workers' weights",
    straggler="all workers wait for it at every all-reduce",
    choose_when="you want to learn how to add an algorithm",
    settings=ToySettings,
    oracle=f"{__name__}:replay",
    cost_model=f"{__name__}:VARIANTS",
    shows=(
        Quantity("toy_averages", "toy averages", "counter", "averages"),
        Quantity("toy_steps", "toy steps", "distribution", "steps"),
        Quantity("toy_distance", "toy distance", "gauge", "L2"),
    ),
)

if __name__ == "__main__":
    import toy  # The spec refers to this module by name.

    register(toy.SPEC)
    main()
