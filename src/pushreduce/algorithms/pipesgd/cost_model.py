"""What Pipe-SGD would take on a cluster: its time line without gradients, one round like another.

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

_CONTRIBUTION_BYTES = 4
"""Behind the gradients, a parameter, a learning rate and one more (`algorithms/components/averaged_gradients.py`)."""


def pipesgd(
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    pipeline_steps: int,
    sent_rank: int | None = None,
) -> Timeline:
    """Pipe-SGD: round k begins when the last worker has posted it, and is waited for `pipeline_steps` steps later.

    Args:
        parameter_bytes: of the gradient of each parameter; an optimizer with one learning rate is assumed.
        compute_seconds: [iterations, workers].
        sent_rank: of the two factors that travel of each gradient, which is taken for a square matrix.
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


def _of(sent_rank: int | None) -> Program:
    return lambda model, parameter_bytes, compute: pipesgd(model, parameter_bytes, compute, 1, sent_rank)


VARIANTS = (
    Variant("Pipe-SGD(1), damped", "--algorithm pipesgd", _of(None), demand=2.5),
    Variant("Pipe-SGD(1), damped, rank 8", "--algorithm pipesgd --sent-rank 8", _of(8), demand=4.0),
    Variant("Pipe-SGD(1)", "--algorithm pipesgd --damped-rank 0", _of(None), demand=35.0),
)
