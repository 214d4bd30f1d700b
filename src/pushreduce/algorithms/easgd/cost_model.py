"""The cost model of EASGD, based on the timelines of asynchronous exchanges and of periodic weight averaging."""

from __future__ import annotations

from functools import cache

from pushreduce.communication.simulated.cluster.locked_vectors import asynchronous_exchanges, shards
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.weight_averages import weight_averages
from pushreduce.communication.simulated.cluster.work import ADD, COPY, READ, Work

_ELEMENT_BYTES = 4


def easgd(
    model: ClusterModel,
    num_model_bytes: int,
    compute_seconds: Seconds,
    period: int,
    num_shards: int,
    *,
    has_real_locks: bool = False,
) -> Timeline:
    """Returns the timeline of asynchronous EASGD, in which each worker updates all shards every `period` steps.

    Args:
        num_model_bytes: the size of the weights in float32.
        compute_seconds: the compute times [iterations, workers].
        has_real_locks: see `Vectors`.
    """
    num_shards = min(num_shards, compute_seconds.shape[1])
    targets = cache(lambda rank: shards(rank, num_shards, num_model_bytes // _ELEMENT_BYTES, _ELEMENT_BYTES))
    return asynchronous_exchanges(
        model,
        compute_seconds,
        lambda rank, _: targets(rank),
        period=period,
        wait_after=period,
        has_real_locks=has_real_locks,
    )


def synchronous_easgd(
    model: ClusterModel, num_model_bytes: int, compute_seconds: Seconds, period: int
) -> Timeline:
    """Returns the timeline of workers that start an all-reduce every `period` steps and wait for it one step later."""
    return weight_averages(model, [num_model_bytes], compute_seconds, period, delay_steps=1)


VARIANTS = (
    Variant(
        "EASGD(4), synchronous",
        "--algorithm easgd --centre-update synchronous",
        lambda model, sizes, compute: synchronous_easgd(model, sum(sizes), compute, 4),
        demand=58.0,
        # The snapshot, the pull and its norm, and the updates of the weights and the centre.
        work=Work(passes=2 * COPY + 3 * ADD + READ, min_steps=4, max_steps=4, overlap=1 / 4),
    ),
    Variant(
        "EASGD(4), 4 shards",
        "--algorithm easgd --centre-shards 4",
        lambda model, sizes, compute: easgd(model, sum(sizes), compute, 4, 4, has_real_locks=True),
        demand=60.0,
        among_hosts=True,
        # The snapshot, the scaled pull and its norm, and the updates of the weights and the centre.
        work=Work(passes=2 * COPY + 3 * ADD + READ, min_steps=4, max_steps=4, overlap=1.0),
        needs_locks=True,
    ),
)
