"""The cost model of LASGD, which predicts its timeline iteration by iteration without computing gradients.

It models when each worker waits, and a test checks that it agrees with `algorithm.py` to 1e-9. The duration of an
all-reduce comes from `communication/simulated/cluster/model.py`, and the caller supplies the compute times.

If whole hosts are the workers (`--worker host`), pass `model.leaders()` and `host_compute_seconds`.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

import numpy as np

from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.communication.simulated.cluster.encoding import FLOAT32, Encoding
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.weight_averages import CONTROL_COUNTER_BYTES, weights_seconds
from pushreduce.communication.simulated.cluster.work import ADD, COPY, Work
from pushreduce.compression.cost_model import EncodedProgram, compressible, in_bfloat16, with_own_compression


def lasgd(
    model: ClusterModel,
    num_model_bytes: int,
    compute_seconds: Seconds,
    tau_max: int,
    *,
    encoding: Encoding = FLOAT32,
) -> Timeline:
    """Returns the timeline of LASGD, whose workers take local steps while an all-reduce of the weights is in flight.

    The all-reduce starts when the last worker has posted it. A worker polls it after each local step, and waits for it
    after step tau_max. With a tau_max of 0, it never waits.

    Args:
        num_model_bytes: the size of the weights.
        compute_seconds: the compute times [iterations, workers]. A worker that has taken all its steps still takes part
            in the all-reduces, as it does in `finish()`.
        encoding: the format in which the weights are sent.
    """
    num_iterations, num_workers = compute_seconds.shape
    num_bytes = num_model_bytes + CONTROL_COUNTER_BYTES
    first_encoding = FLOAT32 if encoding.codec == "half_precision" else encoding
    average_seconds = weights_seconds(model, num_bytes, num_workers, encoding=first_encoding)
    ends = np.empty_like(compute_seconds)
    steps_per_average: Counter[int] = Counter()
    ends[0] = compute_seconds[0]  # The first step waits for nothing, and every worker posts after it.
    now = ends[0].copy()
    num_steps = np.ones(num_workers, np.int64)
    while num_steps.min() < num_iterations:
        done_seconds = now.max() + average_seconds
        has_steps = num_steps < num_iterations
        now[~has_steps] = done_seconds  # These workers are in finish().
        workers = np.flatnonzero(has_steps)
        tau = 0
        while len(workers):  # These workers have not synchronised yet.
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
        average_seconds = weights_seconds(model, num_bytes, num_workers, encoding=encoding)
    return Timeline(compute_seconds, ends, steps_per_average=+steps_per_average)


def _program(tau_max: int) -> EncodedProgram:
    return lambda model, parameter_bytes, compute, encoding: lasgd(
        model, sum(parameter_bytes), compute, tau_max, encoding=encoding
    )


def _variant(name: str, options: str, tau_max: int, demand: float) -> Variant:
    """Returns the cost model of LASGD with the given `tau_max`.

    The arithmetic is x += z - s and the snapshot. Compression adds that of `compression/differences.py`.
    """
    work = Work(passes=2 * ADD + COPY, overlap=1.0, max_steps=tau_max or math.inf)
    return compressible(
        name, options, _program(tau_max), demand=demand, work=work, added_passes=3 * ADD + COPY
    )


def variant_of(name: str, options: str, settings: LASGDSettings, demand: float = 35.0) -> Variant:
    """Returns the variant for these settings."""
    plain = _variant(name, options, settings.tau_max, demand)
    return with_own_compression(plain, settings.chosen_compression)


_LASGD = replace(_variant("LASGD(1)", "--algorithm lasgd", 1, 10.0), among_hosts=True)
VARIANTS = (
    _LASGD,
    in_bfloat16(_LASGD),
    _variant("LASGD(5)", "--algorithm lasgd --tau-max 5", 5, 50.0),
    replace(
        _variant("LASGD(inf)", "--algorithm lasgd --tau-max 0", 0, 60.0),
        never_waits=True,
        with_compression=None,
    ),
)
