"""What PowerSGD would take on a cluster: its time line without gradients, one round like another.

Owns when a worker waits and for whom, as `algorithm.py` does it; a test holds the page and this module against each other
to 1e-9. Does not own what an average takes (`communication/simulated/cluster/model.py`) or how compute times are
distributed: they are given, [iterations, workers].
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from pushreduce.communication.simulated.cluster.average_queue import AverageQueue
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import (
    Program,
    Seconds,
    Timeline,
    Variant,
    factor_bytes,
)
from pushreduce.communication.simulated.cluster.weight_averages import CONTROL_COUNTER_BYTES

_BYTES_PER_ELEMENT = 4


def powersgd(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    matrix_rank: int,
    *,
    is_late: bool,
) -> Timeline:
    """PowerSGD: two small averages that all wait for, and the rest's beside the next computation.

    Args:
        parameter_bytes: of the gradient of each parameter, all of which are taken for square matrices; an optimizer
            with one learning rate is assumed.
        compute_seconds: [iterations, workers].
        is_late: the rest is averaged, too; else workers keep it.
    """
    left_bytes, right_bytes, rest_bytes = _message_bytes(parameter_bytes, matrix_rank)
    averages = AverageQueue(lambda num_bytes: model.average_seconds(num_bytes, compute_seconds.shape[1]))
    ends = np.empty_like(compute_seconds)
    now = 0.0
    for step, seconds in enumerate(compute_seconds):
        now += float(seconds.max())  # all have begun together
        for num_bytes in (left_bytes, right_bytes):
            averages.post(now, num_bytes)
            now = averages.done_seconds(len(averages) - 1)  # behind the last rest, if that takes longer
        if is_late:
            averages.post(now, rest_bytes)
        ends[step] = now
    return Timeline(compute_seconds, ends)


def _message_bytes(parameter_bytes: Sequence[int], matrix_rank: int) -> tuple[int, int, int]:
    """Of P and all that goes with it, of Q, and of the rest."""
    num_contributions = len(parameter_bytes) + 2  # whether each has a gradient, a rate, and the samples
    told = CONTROL_COUNTER_BYTES + _BYTES_PER_ELEMENT * num_contributions
    left_bytes, right_bytes, rest_bytes = told, 0, 0
    for num_bytes in parameter_bytes:
        of_factor = factor_bytes(num_bytes, matrix_rank)
        if 2 * of_factor < num_bytes:
            left_bytes += of_factor
            right_bytes += of_factor
            rest_bytes += num_bytes
        else:
            left_bytes += num_bytes
    return left_bytes, right_bytes, rest_bytes


def _of(matrix_rank: int, *, is_late: bool) -> Program:
    return lambda model, parameter_bytes, compute: powersgd(
        model, parameter_bytes, compute, matrix_rank, is_late=is_late
    )


VARIANTS = (
    Variant("PowerSGD(4)", "--algorithm powersgd", _of(4, is_late=True), demand=2.0),
    Variant(
        "PowerSGD(4), feedback",
        "--algorithm powersgd --gradient-rest feedback",
        _of(4, is_late=False),
        demand=3.0,
    ),
)
