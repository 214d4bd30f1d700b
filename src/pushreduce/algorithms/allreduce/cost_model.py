"""The cost model of SGD-AR, which predicts its timeline without computing gradients.

It models when each worker waits, and a test checks that it agrees with `algorithm.py` to 1e-9. The duration of an
all-reduce comes from `communication/simulated/cluster/model.py`, and the caller supplies the compute times.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import FORWARD_SHARE, Seconds, Timeline, Variant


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
    seconds = model.average_seconds(sum(parameter_bytes), num_workers, is_rounded=is_rounded)
    if has_counters:
        seconds += _counters_seconds(model, len(parameter_bytes), num_workers)
    return _synchronous_timeline(compute_seconds, compute_seconds.max(axis=1) + seconds)


def overlapped_allreduce(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    *,
    has_counters: bool = True,
    is_rounded: bool = False,
) -> Timeline:
    """Returns the timeline of SGD-AR when gradients are sent during the backward pass, as in PyTorch DDP.

    The forward pass takes the share of a step that `training/compute/emulated_compute.py` gives it. In the remaining
    time,
    the gradients become ready at equal intervals, from the last parameter to the first. Whenever the link is idle, it
    averages all gradients that are ready on every rank, and later gradients wait for the next cycle. The model assumes
    that
    rounded gradients are fused too, and that the two stages of their all-reduce run one after the other.

    See `allreduce` for the arguments.
    """
    num_workers = compute_seconds.shape[1]
    num_parameters = len(parameter_bytes)
    sums = np.concatenate(([0], np.cumsum(parameter_bytes[::-1], dtype=np.int64)))
    ready_shares = FORWARD_SHARE + (1 - FORWARD_SHARE) * np.arange(1, num_parameters + 1) / num_parameters
    known: dict[int, float] = {}  # Caches the duration of an all-reduce by its size, because few sizes occur.

    def average_seconds(num_bytes: int) -> float:
        if num_bytes not in known:
            known[num_bytes] = model.average_seconds(num_bytes, num_workers, is_rounded=is_rounded)
        return known[num_bytes]

    # All ranks start an iteration together, so a gradient is ready everywhere once it is ready on the slowest rank. The
    # iterations are independent, so each pass of the loop handles the k-th all-reduce of every iteration.
    slowest = compute_seconds.max(axis=1)
    now, num_sent = np.zeros(len(slowest)), np.zeros(len(slowest), np.int64)
    while len(left := np.flatnonzero(num_sent < num_parameters)):
        first = num_sent[left]
        begin = np.maximum(now[left], ready_shares[first] * slowest[left])
        is_timed = slowest[left] > 0  # Without compute time, all gradients are ready at once.
        share = np.divide(begin, slowest[left], out=np.ones(len(left)), where=is_timed)
        num_ready = np.searchsorted(ready_shares, share, side="right")
        num_ready = np.maximum(num_ready, first + 1)  # Rounding in the division must not stall the loop.
        num_bytes = sums[num_ready] - sums[first]
        now[left] = begin + [average_seconds(each) for each in num_bytes.tolist()]
        num_sent[left] = num_ready
    if has_counters:  # The counters are sent with the last gradients.
        now += _counters_seconds(model, num_parameters, num_workers)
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


VARIANTS = (
    Variant("SGD-AR, no overlap", "", allreduce, demand=-1.0),
    Variant("SGD-AR", "--algorithm allreduce", overlapped_allreduce, demand=0.0),
    Variant(
        "SGD-AR, bfloat16",
        "--algorithm allreduce --wire-dtype bfloat16",
        partial(overlapped_allreduce, is_rounded=True),
        demand=1.0,
    ),
)
