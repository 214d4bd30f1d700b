"""What SGD-AR would take on a cluster: its time lines without gradients, one iteration like another.

Owns when a worker waits and for whom, as `algorithm.py` does it; a test holds the page and this module against each other
to 1e-9. Does not own what an average takes (`communication/simulated/cluster/model.py`) or how compute times are
distributed: they are given, [iterations, workers].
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
    """SGD-AR whose gradients are averaged after the backward pass.

    Args:
        parameter_bytes: of each parameter, in forward order.
        compute_seconds: [iterations, workers].
        has_counters: with this program's small average that makes unequal batches right. PyTorch DDP has none.
        is_rounded: gradients travel in bfloat16 or float16.
    """
    num_workers = compute_seconds.shape[1]
    seconds = model.average_seconds(sum(parameter_bytes), num_workers, is_rounded=is_rounded)
    if has_counters:
        seconds += _counters_seconds(model, len(parameter_bytes), num_workers)
    return _in_step(compute_seconds, compute_seconds.max(axis=1) + seconds)


def overlapped_allreduce(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    *,
    has_counters: bool = True,
    is_rounded: bool = False,
) -> Timeline:
    """SGD-AR that sends gradients while the backward pass goes on, as Horovod and PyTorch DDP do.

    The forward pass takes the share of a step that `training/compute/emulated_compute.py` gives it; in the rest gradients
    become ready at equal distances, from the last parameter to the first. Horovod, whenever it is idle, averages all
    gradients that all ranks have ready; what becomes ready meanwhile waits for the next time. Rounded ones are taken
    for fused, too, and both of their stages for one after the other.

    Args: see `allreduce`.
    """
    num_workers = compute_seconds.shape[1]
    num_parameters = len(parameter_bytes)
    sums = np.concatenate(([0], np.cumsum(parameter_bytes[::-1], dtype=np.int64)))
    ready_shares = FORWARD_SHARE + (1 - FORWARD_SHARE) * np.arange(1, num_parameters + 1) / num_parameters
    known: dict[int, float] = {}  # bytes -> seconds of their average: the same few come again and again

    def average_seconds(num_bytes: int) -> float:
        if num_bytes not in known:
            known[num_bytes] = model.average_seconds(num_bytes, num_workers, is_rounded=is_rounded)
        return known[num_bytes]

    # All begin together, so that a gradient is ready on all ranks when it is on the slowest; iterations are independent
    # of each other, and the k-th averages of all are dealt with at once.
    slowest = compute_seconds.max(axis=1)
    now, num_sent = np.zeros(len(slowest)), np.zeros(len(slowest), np.int64)
    while len(left := np.flatnonzero(num_sent < num_parameters)):
        first = num_sent[left]
        begin = np.maximum(now[left], ready_shares[first] * slowest[left])
        is_timed = slowest[left] > 0  # else all is ready at once
        share = np.divide(begin, slowest[left], out=np.ones(len(left)), where=is_timed)
        num_ready = np.searchsorted(ready_shares, share, side="right")
        num_ready = np.maximum(num_ready, first + 1)  # a quotient that was rounded down must not stop it
        num_bytes = sums[num_ready] - sums[first]
        now[left] = begin + [average_seconds(each) for each in num_bytes.tolist()]
        num_sent[left] = num_ready
    if has_counters:  # it goes with the last gradients
        now += _counters_seconds(model, num_parameters, num_workers)
    return _in_step(compute_seconds, now)


def _counters_seconds(model: ClusterModel, num_parameters: int, num_workers: int) -> float:
    """SGD-AR's second, small average: 6 counters, a flag a parameter and a learning rate; negotiated with the first."""
    if num_workers == 1:
        return 0.0
    return model.average_message_seconds(8 * (7 + num_parameters), num_workers)


def _in_step(compute_seconds: Seconds, iteration_seconds: Seconds) -> Timeline:
    """All workers begin every iteration together."""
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
