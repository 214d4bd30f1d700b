"""How long an iteration of every algorithm will take on a cluster: predictions by number of ranks.

Owns the list of algorithms that are compared, and how uncertainty is propagated. Does not own the times (each
algorithm's `cost_model.py`), the cluster's numbers (`communication/simulated/cluster/model.py`), what follows for who has to
choose (`recommendation.py`), or how the result looks (`plan_view.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray
from scipy.stats import t as student_t

from pushreduce import algorithms
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import (
    Seconds,
    Variant,
    draw_compute_seconds,
    host_compute_seconds,
)

NUM_WARM_UP, NUM_ITERATIONS = 20, 120
_MAX_DRAWS, _MIN_DRAWS = 20, 5
_RANKS_TIMES_DRAWS = 1280  # so that large clusters do not take hours


def variants() -> list[Variant]:
    """All that the algorithms' rooms bring, by what they ask of the training; see `Variant.demand`.

    Where whole hosts may be the workers, so do they, and ask less than as many single workers would.
    """
    of_specs = [
        variant
        for spec in algorithms.specs().values()
        if spec.cost_model is not None
        for variant in algorithms.load(spec.cost_model)
    ]
    of_hosts = [_of_hosts(variant) for variant in of_specs if variant.among_hosts]
    return sorted(of_specs + of_hosts, key=lambda variant: variant.demand)


def _of_hosts(variant: Variant) -> Variant:
    return replace(
        variant,
        name=f"{variant.name} of hosts",
        options=f"{variant.options} --worker host",
        demand=variant.demand - 5.0,
        worker_is_host=True,
    )


def baseline() -> Variant:
    """What the others are measured against: the baseline algorithm with its default settings."""
    (spec,) = (spec for spec in algorithms.specs().values() if spec.is_baseline)
    assert spec.cost_model is not None
    options = f"--algorithm {spec.name}"
    return next(variant for variant in algorithms.load(spec.cost_model) if variant.options == options)


@dataclass(frozen=True)
class Interval:
    """A prediction and its 95 % interval."""

    value: float
    low: float
    high: float

    def __format__(self, spec: str) -> str:
        return f"{self.value:{spec}} ({self.low:{spec}} to {self.high:{spec}})"


@dataclass(frozen=True)
class Prediction:
    """Of one variant on one number of ranks."""

    variant: Variant
    num_ranks: int
    num_workers: int
    """Hosts, where whole hosts are workers."""
    num_draws: int
    iteration_seconds: Interval
    """A rank's mean time between its steps."""
    exposed_seconds: Interval
    """The part of it that is not the rank's own computation: waiting for messages, or for ranks that are later."""
    speed_up: Interval
    """The baseline's time of an iteration over this one's."""
    local_steps: float
    """Mean number of a worker's steps between two averages of what workers hold; 1 where every step is averaged."""


def rank_counts(model: ClusterModel, max_ranks: int) -> list[int]:
    """Numbers of ranks from 2 to `max_ranks`, each twice the one before, that fill hosts or lie in one."""
    count = model.ranks_per_host
    while count % 2 == 0:
        count //= 2
    counts = []
    while count <= max_ranks:
        if count >= 2:
            counts.append(count)
        count *= 2
    return counts


def num_draws_of(num_ranks: int) -> int:
    """How many clusters are drawn from the model's uncertainty: 20 up to 64 ranks, fewer above."""
    return max(_MIN_DRAWS, min(_MAX_DRAWS, _RANKS_TIMES_DRAWS // num_ranks))


def variants_of(model: ClusterModel, num_ranks: int) -> list[Variant]:
    """Those that differ: hosts are workers where there are several, of several ranks each."""
    has_host_workers = model.ranks_per_host > 1 and num_ranks > model.ranks_per_host
    return [
        each
        for each in variants()
        if (not each.worker_is_host or has_host_workers) and num_ranks >= each.min_workers
    ]


def predict(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    num_ranks: int,
    *,
    seed: int,
    tick: Callable[[], object] = lambda: None,
) -> list[Prediction]:
    """All variants on a number of ranks, each on the same clusters, drawn from within the model's uncertainty.

    Every draw has its own compute times, so that the intervals contain what chance makes of a run of 100 iterations.

    Args:
        parameter_bytes: of each parameter, in forward order.
        tick: called after every draw.
    """
    chosen = variants_of(model, num_ranks)
    num_draws = num_draws_of(num_ranks)
    times = np.empty((3, num_draws, len(chosen)))  # iteration and exposed seconds, local steps
    for draw in range(num_draws):
        random = np.random.default_rng([seed, num_ranks, draw])
        drawn = model.drawn(random)
        compute = draw_compute_seconds(drawn, NUM_ITERATIONS, num_ranks, random)
        for index, variant in enumerate(chosen):
            times[:, draw, index] = _measures(variant, drawn, parameter_bytes, compute)
        tick()
    iteration, exposed, local_steps = times
    speed_up = iteration[:, [chosen.index(baseline())]] / iteration
    return [
        Prediction(
            variant,
            num_ranks,
            num_ranks // (model.ranks_per_host if variant.worker_is_host else 1),
            num_draws,
            iteration_seconds=_interval(iteration[:, index], is_ratio=True),
            exposed_seconds=_interval(exposed[:, index], is_ratio=False),
            speed_up=_interval(speed_up[:, index], is_ratio=True),
            local_steps=float(local_steps[:, index].mean()),
        )
        for index, variant in enumerate(chosen)
    ]


def _measures(
    variant: Variant, model: ClusterModel, parameter_bytes: Sequence[int], compute_seconds: Seconds
) -> tuple[float, float, float]:
    """Iteration seconds, exposed seconds, and local steps an average."""
    worker_seconds = compute_seconds
    if variant.worker_is_host:
        worker_seconds = host_compute_seconds(model, compute_seconds, sum(parameter_bytes))
        model = model.leaders()
    line = variant.program(model, parameter_bytes, worker_seconds)
    in_host = float(worker_seconds.mean() - compute_seconds.mean())  # waiting there, too, is exposed
    return (
        line.iteration_seconds(NUM_WARM_UP),
        line.mean_blocked_seconds(NUM_WARM_UP) + in_host,
        line.local_steps(),
    )


def _interval(draws: NDArray[np.float64], *, is_ratio: bool) -> Interval:
    """Where one more draw lies in 95 of 100 cases (Student's t), on a logarithmic scale for what is a ratio."""
    values = np.log(draws) if is_ratio else draws
    half_width = student_t.ppf(0.975, len(values) - 1) * values.std(ddof=1) * math.sqrt(1 + 1 / len(values))
    ends = [float(values.mean() + sign * half_width) for sign in (0, -1, 1)]
    return Interval(*(math.exp(end) if is_ratio else end for end in ends))
