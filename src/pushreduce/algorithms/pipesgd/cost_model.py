"""The cost model of Pipe-SGD, which predicts its timeline without computing gradients.

It models when each worker waits, and a test checks that it agrees with `algorithm.py` to 1e-9. The duration of an
all-reduce comes from `communication/simulated/cluster/model.py`, and the caller supplies the compute times.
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

_CONTRIBUTION_BYTES = 4
"""The size of an entry of `Contributions`, which has one per parameter, one learning rate and the number of samples."""


def pipesgd(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    pipeline_steps: int,
    sent_rank: int | None = None,
) -> Timeline:
    """Returns the timeline of Pipe-SGD.

    Round k starts when the last worker has posted it, and the workers wait for it `pipeline_steps` steps later.

    Args:
        parameter_bytes: the size of each parameter's gradient. The optimizer is assumed to have one learning rate.
        compute_seconds: the compute times [iterations, workers].
        sent_rank: the compression rank, or None for no compression. Each gradient is treated as a square matrix.
    """
    if sent_rank is not None:
        parameter_bytes = [min(each, 2 * factor_bytes(each, sent_rank)) for each in parameter_bytes]
    num_bytes = (
        sum(parameter_bytes) + CONTROL_COUNTER_BYTES + _CONTRIBUTION_BYTES * (len(parameter_bytes) + 2)
    )
    rounds = AverageQueue(lambda num_bytes: model.average_seconds(num_bytes, compute_seconds.shape[1]))
    ends = np.empty_like(compute_seconds)
    now = np.zeros(compute_seconds.shape[1])
    for step, seconds in enumerate(compute_seconds):
        now = now + seconds
        rounds.post(float(now.max()), num_bytes)
        if step >= pipeline_steps:
            now = np.maximum(now, rounds.done_seconds(step - pipeline_steps))
        ends[step] = now
    return Timeline(compute_seconds, ends)


def _program(sent_rank: int | None) -> Program:
    return lambda model, parameter_bytes, compute: pipesgd(model, parameter_bytes, compute, 1, sent_rank)


VARIANTS = (
    Variant("Pipe-SGD(1), damped", "--algorithm pipesgd", _program(None), demand=2.5),
    Variant(
        "Pipe-SGD(1), damped, rank 8", "--algorithm pipesgd --compression-rank 8", _program(8), demand=4.0
    ),
    Variant("Pipe-SGD(1)", "--algorithm pipesgd --damped-rank 0", _program(None), demand=35.0),
)
