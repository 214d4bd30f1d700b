"""The interface of `pushreduce.simulation` at commit fa42fe1, when plans did not consider accuracy."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from pushreduce.algorithms.oracles.global_view import Rule, Vector
from pushreduce.communication.simulated.cluster.timeline import Program, Variant
from pushreduce.simulation.accuracy import Accuracies
from pushreduce.simulation.planning import Interval, Prediction, baseline, variants

if TYPE_CHECKING:
    from pushreduce.training.settings.optimizer import OptimizerSettings

AS_FAST = 1.1
"""The factor within which commit fa42fe1 treated two algorithms as equally fast."""
SGD_AR = baseline()
VARIANTS = tuple(variants())

steps_per_allreduce = property(lambda time_line: time_line.steps_per_average or Counter())


def mean_drift(before: Vector, after: Vector) -> float:
    """Returns how far the mean of the workers' parameters [n, d] has moved, relative to the largest parameter."""
    scale = max(float(np.abs(before).max()), math.ulp(1.0))
    return float(np.abs(after.mean(axis=0) - before.mean(axis=0)).max()) / scale


def init_variant(
    current: Callable[..., None],
    self: Variant,
    name: str,
    options: str,
    program: Program,
    worker_is_host: bool = False,
    never_waits: bool = False,
) -> None:
    # A variant without a stated demand sorts after all others.
    current(self, name, options, program, math.inf, worker_is_host=worker_is_host, never_waits=never_waits)


def init_prediction(
    current: Callable[..., None],
    self: Prediction,
    variant: Variant,
    num_ranks: int,
    num_draws: int,
    iteration_seconds: Interval,
    exposed_seconds: Interval,
    speed_up: Interval,
    local_steps: float,
) -> None:
    num_workers = num_ranks
    current(
        self,
        variant,
        num_ranks,
        num_workers,
        num_draws,
        iteration_seconds,
        exposed_seconds,
        speed_up,
        local_steps,
    )


def with_accuracies(current: Callable[..., Any], predictions: Sequence[Prediction]) -> Any:
    """Supplies the measured accuracies that `pushreduce plan` uses by default."""
    return current(predictions, Accuracies())


def draw(current: Callable[..., None], predictions: Sequence[Prediction], png: Path, title: str) -> None:
    current(predictions, Accuracies(), png, title)


def build_rule(current: Callable[..., Rule], settings: OptimizerSettings) -> Rule:
    """Builds the update rule for an old call, which passes no parameters.

    All parameters had the same weight decay, so the decay of one weight can be broadcast to any model.
    """
    import torch

    return current(settings, [torch.empty(1, 1)])
