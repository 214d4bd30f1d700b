"""What LASGD would take on a cluster: its time line without gradients, by recursion over iterations.

Owns when a worker waits and for whom, as `algorithm.py` does it; a test holds the page and this module against each other
to 1e-9. Does not own what an average takes (`communication/simulated/cluster/model.py`) or how compute times are
distributed: they are given, [iterations, workers].

Where whole hosts are the workers (`--worker host`), give `model.leaders()` and `host_compute_seconds`.
"""

from __future__ import annotations

from collections import Counter

import numpy as np

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.weight_averages import CONTROL_COUNTER_BYTES, weights_seconds


def lasgd(
    model: ClusterModel,
    num_model_bytes: int,
    compute_seconds: Seconds,
    tau_max: int,
    *,
    is_rounded: bool = False,
) -> Timeline:
    """LASGD: local steps while an all-reduce of the weights is under way.

    The all-reduce begins when the last worker has posted it. A worker asks whether it is done at the end of each of its
    local steps, and waits for it at the end of the tau_max-th (0: never).

    Args:
        num_model_bytes: of the weights.
        compute_seconds: [iterations, workers]. A worker that has taken all its steps goes on to take part, as in
            `finish()`.
        is_rounded: weights travel in bfloat16 or float16.
    """
    num_iterations, num_workers = compute_seconds.shape
    num_bytes = num_model_bytes + CONTROL_COUNTER_BYTES
    average_seconds = weights_seconds(model, num_bytes, num_workers, is_rounded=False)  # also of the first
    ends = np.empty_like(compute_seconds)
    steps_per_average: Counter[int] = Counter()
    ends[0] = compute_seconds[0]  # the first step has nothing to wait for: all post
    now = ends[0].copy()
    num_steps = np.ones(num_workers, np.int64)
    while num_steps.min() < num_iterations:
        done_seconds = now.max() + average_seconds
        has_steps = num_steps < num_iterations
        now[~has_steps] = done_seconds  # in finish()
        workers = np.flatnonzero(has_steps)
        tau = 0
        while len(workers):  # those that have not synchronised yet
            tau += 1
            steps = num_steps[workers]
            end = now[workers] + compute_seconds[steps, workers]
            is_done = end >= done_seconds
            num_done = int(np.count_nonzero(is_done))
            steps_per_average[tau] += num_done
            if tau == tau_max:
                steps_per_average[tau + 1] += len(workers) - num_done
                end = np.maximum(end, done_seconds)
                is_done[:] = True
            ends[steps, workers] = now[workers] = end
            num_steps[workers] += 1
            workers = workers[~is_done]
            has_steps = num_steps[workers] < num_iterations
            now[workers[~has_steps]] = done_seconds
            workers = workers[has_steps]
        average_seconds = weights_seconds(model, num_bytes, num_workers, is_rounded=is_rounded)
    return Timeline(compute_seconds, ends, steps_per_average=+steps_per_average)


def _of(tau_max: int, *, is_rounded: bool = False) -> Program:
    return lambda model, parameter_bytes, compute: lasgd(
        model, sum(parameter_bytes), compute, tau_max, is_rounded=is_rounded
    )


VARIANTS = (
    Variant("LASGD(1)", "--algorithm lasgd", _of(1), demand=10.0, among_hosts=True),
    Variant(
        "LASGD(1), bfloat16", "--algorithm lasgd --wire-dtype bfloat16", _of(1, is_rounded=True), demand=11.0
    ),
    Variant("LASGD(5)", "--algorithm lasgd --tau-max 5", _of(5), demand=50.0),
    Variant("LASGD(inf)", "--algorithm lasgd --tau-max 0", _of(0), demand=60.0, never_waits=True),
)
