"""The cost model of an asynchronous parameter server, based on the timeline of asynchronous exchanges."""

from __future__ import annotations

from functools import cache

from pushreduce.communication.simulated.cluster.locked_vectors import asynchronous_exchanges, shards
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.work import ADD, COPY, READ, Work

_ELEMENT_BYTES = 4


def parameter_server(
    model: ClusterModel,
    num_model_bytes: int,
    compute_seconds: Seconds,
    push_steps: int,
    num_servers: int,
    *,
    has_real_locks: bool = False,
) -> Timeline:
    """Returns the timeline of workers that update all shards whenever their last push is done, with no staleness bound.

    Args:
        num_model_bytes: the size of the weights in float32.
        compute_seconds: the compute times [iterations, workers].
        has_real_locks: see `Vectors`.
    """
    num_servers = min(num_servers, compute_seconds.shape[1])
    targets = cache(lambda rank: shards(rank, num_servers, num_model_bytes // _ELEMENT_BYTES, _ELEMENT_BYTES))
    return asynchronous_exchanges(
        model,
        compute_seconds,
        lambda rank, _: targets(rank),
        period=1,
        wait_after=push_steps,
        has_real_locks=has_real_locks,
    )


VARIANTS = (
    Variant(
        "Parameter server, 4 ranks",
        "--algorithm parameter-server --servers 4",
        lambda model, sizes, compute: parameter_server(model, sum(sizes), compute, 1, 4, has_real_locks=True),
        demand=35.0,
        among_hosts=True,
        # The push and the update each have a copy, a difference and a sum, and the pulled weights are checked.
        work=Work(passes=2 * (COPY + 2 * ADD) + READ, overlap=1.0),
        needs_locks=True,
    ),
)
