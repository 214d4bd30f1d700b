"""What EASGD would take on a cluster, by the time lines of workers at their own pace and of weights averaged by all."""

from __future__ import annotations

from functools import cache

from pushreduce.communication.simulated.cluster.locked_vectors import asynchronous_exchanges, shards
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.weight_averages import weight_averages

_ELEMENT_BYTES = 4


def easgd(
    model: ClusterModel, num_model_bytes: int, compute_seconds: Seconds, period: int, num_shards: int
) -> Timeline:
    """Asynchronous: every worker changes all shards of the centre every `period` steps.

    Args:
        num_model_bytes: of the weights, in float32.
        compute_seconds: [iterations, workers].
    """
    num_shards = min(num_shards, compute_seconds.shape[1])
    targets = cache(lambda rank: shards(rank, num_shards, num_model_bytes // _ELEMENT_BYTES, _ELEMENT_BYTES))
    return asynchronous_exchanges(
        model, compute_seconds, lambda rank, _: targets(rank), period=period, wait_after=period
    )


def synchronous_easgd(
    model: ClusterModel, num_model_bytes: int, compute_seconds: Seconds, period: int
) -> Timeline:
    """All workers begin an average every `period` steps, and wait for it at the end of the next one."""
    return weight_averages(model, [num_model_bytes], compute_seconds, period, delay_steps=1)


def _of(period: int, num_shards: int) -> Program:
    return lambda model, parameter_bytes, compute: easgd(
        model, sum(parameter_bytes), compute, period, num_shards
    )


def _synchronous(period: int) -> Program:
    return lambda model, parameter_bytes, compute: synchronous_easgd(
        model, sum(parameter_bytes), compute, period
    )


VARIANTS = (
    Variant(
        "EASGD(4), synchronous", "--algorithm easgd --centre-update synchronous", _synchronous(4), demand=58.0
    ),
    Variant(
        "EASGD(4), 4 shards", "--algorithm easgd --centre-shards 4", _of(4, 4), demand=60.0, among_hosts=True
    ),
)
