"""Predicts the iteration time of every algorithm on a cluster, for different numbers of ranks.

This module lists the variants to compare and propagates the uncertainty of the cluster model
(`communication/simulated/cluster/model.py`) through each algorithm's `cost_model.py`. It also compares
all-reduce SGD with the settings of `--algorithm streaming`. `plan_view.py` presents the predictions.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache

import numpy as np
from numpy.typing import NDArray
from scipy.stats import t as student_t

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import ALL_REDUCE, FORMATS, Candidate, is_lean, streaming
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import (
    Seconds,
    Variant,
    draw_compute_seconds,
    host_compute_seconds,
)
from pushreduce.compression.cost_model import encoding_of
from pushreduce.settings.file import dataclass_from_values

BYTES_PER_ELEMENT = 4
NUM_WARM_UP = 20
NUM_ITERATIONS = 120
_MAX_DRAWS = 20
_MIN_DRAWS = 5
_RANKS_TIMES_DRAWS = 1280  # This limit keeps predictions for large clusters from taking hours.
_OVERLAPPED_SHARE = 0.2
"""The share of a step for which all-reduce SGD's transfers are taken to run beside the backward pass."""
_MIN_SAVED_SHARE = 0.1
"""The share of all-reduce SGD's time that local steps must save, because they give a different model."""
_TITLES = {"isoloco": "IsoLoCo", "nesterov": "DiLoCo", "whitened": "whitened", "scaled": "scaled"}


def variants() -> list[Variant]:
    """Returns the variants of all registered algorithms, from the least to the most demanding (`Variant.demand`).

    A variant that supports whole hosts as workers is also listed in that form, which is less demanding than the same
    ranks as separate workers.
    """
    rank_variants = [
        variant
        for spec in algorithms.specs().values()
        if spec.cost_model is not None
        for variant in algorithms.load(spec.cost_model)
    ]
    host_variants = [_with_host_workers(variant) for variant in rank_variants if variant.among_hosts]
    return sorted(rank_variants + host_variants, key=lambda variant: variant.demand)


@cache  # The programs are closures, so only a cache makes the variants of two calls equal.
def compressed_variants(compression: str) -> tuple[Variant, ...]:
    """Returns the variants with a value of the setting `compression`, apart from those that `variants` lists."""
    listed = variants()
    found = []
    for plain in listed:
        if plain.with_compression is None or plain.worker_is_host:
            continue
        variant = plain.with_compression(compression)
        if variant is not None and not any(
            (other.compression, other.work) == (compression, variant.work)
            and other.name.startswith(plain.name)
            for other in listed
        ):
            found.append(variant)
    return tuple(found)


def _with_host_workers(variant: Variant) -> Variant:
    return replace(
        variant,
        name=f"{variant.name} of hosts",
        options=f"{variant.options} --worker host",
        demand=variant.demand - 5.0,
        worker_is_host=True,
    )


def baseline() -> Variant:
    """Returns the variant that the others are compared with, which is the baseline algorithm with default settings."""
    (spec,) = (spec for spec in algorithms.specs().values() if spec.is_baseline)
    assert spec.cost_model is not None
    options = f"--algorithm {spec.name}"
    return next(variant for variant in algorithms.load(spec.cost_model) if variant.options == options)


@cache
def variant_of(candidate: Candidate) -> Variant:
    """Returns the variant of all-reduce SGD, or of a setting that `streaming` may choose."""
    if candidate is ALL_REDUCE:
        return baseline()
    spec = algorithms.spec(candidate.algorithm)
    assert spec.settings is not None
    assert spec.cost_model_of_settings is not None
    title = _TITLES.get(candidate.settings.get("outer", ""), spec.title)
    name = f"streaming: {title}({candidate.period}), {candidate.compression.removesuffix(':hadamard')}"
    if candidate.staleness > 1 and is_lean(candidate.settings):
        name += f", staleness {candidate.staleness}"
    settings = dataclass_from_values(spec.settings, candidate.settings)
    return algorithms.load(spec.cost_model_of_settings)(name, candidate.options, settings)


def recommended_candidate(model: ClusterModel, parameter_bytes: Sequence[int], num_ranks: int) -> Candidate:
    """Returns the choice of `streaming` on this cluster model, or all-reduce SGD if that is nearly as fast."""
    from pushreduce.algorithms.auto.facts import NEGLIGIBLE_SECONDS  # Importing torch takes seconds.
    from pushreduce.algorithms.auto.options import schedule_for
    from pushreduce.compression.link_probe import Link

    num_bytes = sum(parameter_bytes)
    num_elements = num_bytes // BYTES_PER_ELEMENT

    def link_in(bits: int) -> Link:
        encoding = encoding_of(FORMATS[bits], parameter_bytes)
        latency_seconds = encoding.average_seconds(model, BYTES_PER_ELEMENT, num_ranks)
        seconds = encoding.average_seconds(model, num_bytes, num_ranks)
        return Link(latency_seconds, max(seconds - latency_seconds, 0.0) / num_elements)

    all_reduce_seconds = link_in(32).average_seconds(num_elements)
    if all_reduce_seconds < NEGLIGIBLE_SECONDS:
        return ALL_REDUCE
    step_seconds = model.step_seconds * max((model.rank_slowness or (1.0,))[:num_ranks])
    with_all_reduce = step_seconds + max(all_reduce_seconds - _OVERLAPPED_SHARE * step_seconds, 0.0)

    schedule = schedule_for(link_in, num_elements, step_seconds)
    candidate = streaming(schedule.period, schedule.staleness, schedule.bits, False)
    encoding = encoding_of(candidate.compression, parameter_bytes)
    arithmetic_seconds = variant_of(candidate).work.own_seconds(model, parameter_bytes)
    arithmetic_seconds += encoding.coding_seconds(model, num_bytes, num_ranks)
    with_local_steps = schedule.with_waiting(step_seconds) + arithmetic_seconds / schedule.period
    return candidate if with_local_steps < (1 - _MIN_SAVED_SHARE) * with_all_reduce else ALL_REDUCE


@dataclass(frozen=True)
class Interval:
    """A predicted value and its 95 % interval."""

    value: float
    low: float
    high: float

    def __format__(self, spec: str) -> str:
        return f"{self.value:{spec}} ({self.low:{spec}} to {self.high:{spec}})"


@dataclass(frozen=True)
class Prediction:
    """The predicted performance of one variant on a given number of ranks."""

    variant: Variant
    num_ranks: int
    num_workers: int
    """The number of ranks, or the number of hosts if whole hosts act as workers."""
    num_draws: int
    iteration_seconds: Interval
    """The mean time between two steps of a rank."""
    exposed_seconds: Interval
    """The part of an iteration in which a rank waits for messages or slower ranks instead of computing."""
    speed_up: Interval
    """The baseline's iteration time divided by this variant's."""
    local_steps: float
    """The mean number of steps that a worker takes between two averages. It is 1 if every step is averaged."""
    arithmetic_seconds: float = 0.0
    """The part of an iteration that the algorithm's own arithmetic and its background work take."""


def rank_counts(model: ClusterModel, max_ranks: int) -> list[int]:
    """Returns a doubling sequence of rank counts between 2 and `max_ranks` that fill whole hosts or fit in one host."""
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
    """Returns how many clusters to sample from the model's uncertainty: 20 for up to 64 ranks, and fewer above that."""
    return max(_MIN_DRAWS, min(_MAX_DRAWS, _RANKS_TIMES_DRAWS // num_ranks))


def variants_of(model: ClusterModel, num_ranks: int, compressions: Sequence[str] = ()) -> list[Variant]:
    """Returns the variants that apply to this cluster size, also with each of `compressions`.

    Hosts as workers need several hosts with several ranks each, and locked vectors need MPI.
    """
    has_host_workers = model.ranks_per_host > 1 and num_ranks > model.ranks_per_host
    return [
        listed
        for listed in (
            *variants(),
            *(variant for name in compressions for variant in compressed_variants(name)),
        )
        if (not listed.worker_is_host or has_host_workers)
        and num_ranks >= listed.min_workers
        and (not listed.needs_locks or model.backend == "mpi")
    ]


def predict(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    num_ranks: int,
    *,
    seed: int,
    tick: Callable[[], object] = lambda: None,
    compressions: Sequence[str] = (),
    further: Sequence[Variant] = (),
) -> list[Prediction]:
    """Predicts all variants for one number of ranks, on the same clusters sampled from the model's uncertainty.

    Each draw has its own compute times, so the intervals include the random variation of a run of 100 iterations.

    Args:
        parameter_bytes: The size in bytes of each model parameter, in forward order.
        tick: A progress callback, which is called after every draw.
        compressions: Values of the setting `compression` for further variants, in the standard spelling.
        further: Variants to predict besides those.
    """
    chosen = [*variants_of(model, num_ranks, compressions), *further]
    num_draws = num_draws_of(num_ranks)
    # The first axis holds the iteration time, the exposed time, the local steps and the arithmetic.
    times = np.empty((4, num_draws, len(chosen)))
    for draw in range(num_draws):
        random = np.random.default_rng([seed, num_ranks, draw])
        drawn = model.drawn(random)
        compute = draw_compute_seconds(drawn, NUM_ITERATIONS, num_ranks, random)
        for index, variant in enumerate(chosen):
            times[:, draw, index] = simulate_variant(variant, drawn, parameter_bytes, compute)
        tick()
    iteration, exposed, local_steps, arithmetic = times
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
            arithmetic_seconds=float(arithmetic[:, index].mean()),
        )
        for index, variant in enumerate(chosen)
    ]


def simulate_variant(
    variant: Variant, model: ClusterModel, parameter_bytes: Sequence[int], compute_seconds: Seconds
) -> tuple[float, float, float, float]:
    """Returns the iteration time, the exposed time, the local steps per average and the time of the arithmetic.

    Args:
        compute_seconds: The compute times [iterations, ranks], with more than `NUM_WARM_UP` + 1 iterations.
    """
    worker_seconds = compute_seconds
    if variant.worker_is_host:
        worker_seconds = host_compute_seconds(model, compute_seconds, sum(parameter_bytes))
        model = model.leaders()
    encoding = encoding_of(variant.compression, parameter_bytes)
    charge = variant.work.charge(
        model, parameter_bytes, worker_seconds.shape[1], float(worker_seconds.mean()), encoding
    )
    timeline = variant.program(model, parameter_bytes, worker_seconds + charge.concurrent_seconds)
    # Waiting within a host also counts as exposed time.
    in_host = float(worker_seconds.mean() - compute_seconds.mean())
    return (
        timeline.iteration_seconds(NUM_WARM_UP) + charge.serial_seconds,
        timeline.mean_blocked_seconds(NUM_WARM_UP) + in_host,
        timeline.local_steps(),
        charge.concurrent_seconds + charge.serial_seconds,
    )


def _interval(draws: NDArray[np.float64], *, is_ratio: bool) -> Interval:
    """Returns the 95 % prediction interval for one more draw (Student's t). Ratios use a logarithmic scale."""
    values = np.log(draws) if is_ratio else draws
    half_width = student_t.ppf(0.975, len(values) - 1) * values.std(ddof=1) * math.sqrt(1 + 1 / len(values))
    ends = [float(values.mean() + sign * half_width) for sign in (0, -1, 1)]
    return Interval(*(math.exp(end) if is_ratio else end for end in ends))
