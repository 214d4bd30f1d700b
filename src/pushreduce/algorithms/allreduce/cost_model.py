"""The cost model of SGD-AR, which predicts its timeline without computing gradients.

It models when each worker waits, and a test checks that it agrees with `algorithm.py` to 1e-9. The duration of an
all-reduce comes from `communication/simulated/cluster/model.py`, and the caller supplies the compute times.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np

from pushreduce.communication.interface.clock import FORWARD_SHARE
from pushreduce.communication.simulated.cluster.encoding import FLOAT32, Encoding
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.work import ADD, COPY, Work
from pushreduce.compression.bucket_layout import split_into_buckets
from pushreduce.compression.cost_model import compressible, in_bfloat16


def allreduce(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    *,
    has_counters: bool = True,
    is_rounded: bool = False,
) -> Timeline:
    """Returns the timeline of SGD-AR when the gradients are averaged after the backward pass.

    Args:
        parameter_bytes: the size of each parameter, in forward order.
        compute_seconds: the compute times [iterations, workers].
        has_counters: whether to include the small all-reduce of control counters, which PyTorch DDP does not have. It
            lets SGD-AR weight unequal batches correctly.
        is_rounded: whether the gradients are sent in bfloat16 or float16.
    """
    num_workers = compute_seconds.shape[1]
    seconds = model.average_seconds(sum(parameter_bytes), num_workers, in_16_bits=is_rounded)
    if has_counters:
        counters = _counters_seconds(model, len(parameter_bytes), num_workers)
        seconds = (
            max(seconds, model.negotiation_seconds(num_workers) + counters)
            if is_rounded
            else seconds + counters
        )
    return _synchronous_timeline(compute_seconds, compute_seconds.max(axis=1) + seconds)


def overlapped_allreduce(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    *,
    has_counters: bool = True,
    encoding: Encoding = FLOAT32,
) -> Timeline:
    """Returns the timeline of SGD-AR when gradients are sent during the backward pass, as in PyTorch DDP.

    The forward pass takes `FORWARD_SHARE` of a step. In the remaining time, the gradients become ready at equal
    intervals, from the last parameter to the first. Whenever the link is idle, it averages all buckets that are
    complete on every rank, and later ones wait for the next cycle.

    See `allreduce` for the arguments.
    """
    num_workers = compute_seconds.shape[1]
    num_parameters = len(parameter_bytes)
    buckets = split_into_buckets(parameter_bytes)
    sums = np.cumsum(
        [0, *(sum(parameter_bytes[index] for index in bucket) for bucket in buckets)], dtype=np.int64
    )
    ready_shares = FORWARD_SHARE + (1 - FORWARD_SHARE) * np.cumsum(list(map(len, buckets))) / num_parameters
    # With a codec, the latencies of consecutive buckets overlap, so only those of the last one count.
    seconds_of = encoding.busy_seconds if encoding.codec and num_workers > 1 else encoding.average_seconds
    average_seconds = cache(lambda num_bytes: seconds_of(model, num_bytes, num_workers))

    # All ranks start an iteration together, so a gradient is ready everywhere once it is ready on the slowest rank. The
    # iterations are independent, so each pass of the loop handles the k-th all-reduce of every iteration.
    slowest = compute_seconds.max(axis=1)
    now = np.zeros(len(slowest))
    num_sent = np.zeros(len(slowest), np.int64)
    while len(left := np.flatnonzero(num_sent < len(buckets))):
        first = num_sent[left]
        begin = np.maximum(now[left], ready_shares[first] * slowest[left])
        is_timed = slowest[left] > 0  # Without compute time, all gradients are ready at once.
        share = np.divide(begin, slowest[left], out=np.ones(len(left)), where=is_timed)
        num_ready = np.searchsorted(ready_shares, share, side="right")
        num_ready = np.maximum(num_ready, first + 1)  # Rounding in the division must not stall the loop.
        num_bytes = sums[num_ready] - sums[first]
        now[left] = begin + [average_seconds(size) for size in num_bytes.tolist()]
        num_sent[left] = num_ready
    counters = _counters_seconds(model, num_parameters, num_workers) if has_counters else 0.0
    if encoding.codec is None:
        now += counters  # They are sent with the last gradients.
    else:
        counted = slowest + model.negotiation_seconds(num_workers) + counters if has_counters else 0.0
        now[:] = np.maximum(now + encoding.idle_seconds(model, num_workers), counted)
    return _synchronous_timeline(compute_seconds, now)


def _counters_seconds(model: ClusterModel, num_parameters: int, num_workers: int) -> float:
    """Returns the duration of the all-reduce of 6 counters, one flag per parameter and a learning rate.

    It is negotiated together with the gradients.
    """
    if num_workers == 1:
        return 0.0
    return model.average_message_seconds(8 * (7 + num_parameters), num_workers)


def _synchronous_timeline(compute_seconds: Seconds, iteration_seconds: Seconds) -> Timeline:
    """Returns the timeline of workers that start every iteration together."""
    ends = np.cumsum(iteration_seconds)[:, None].repeat(compute_seconds.shape[1], axis=1)
    return Timeline(compute_seconds, ends)


def _program(
    model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds, encoding: Encoding
) -> Timeline:
    return overlapped_allreduce(model, parameter_bytes, compute, encoding=encoding)


# Each gradient is copied into its bucket, or added to its residual, by a hook in the backward pass.
_WORK = Work(passes=COPY, operations_per_parameter=2, is_serial=False, overlap=1 - FORWARD_SHARE)
_SGD_AR = compressible(
    "SGD-AR",
    "--algorithm allreduce",
    _program,
    demand=0.0,
    work=_WORK,
    added_passes=ADD - COPY,
    sends_buckets=True,
)
VARIANTS = (
    Variant(
        "SGD-AR, no overlap", "", allreduce, demand=-1.0, work=Work(passes=COPY, operations_per_parameter=2)
    ),
    _SGD_AR,
    in_bfloat16(_SGD_AR),
)
