"""What an asynchronous parameter server would take on a cluster, by the time line of workers at their own pace."""

from __future__ import annotations

from functools import cache

from pushreduce.communication.simulated.cluster.locked_vectors import asynchronous_exchanges, shards
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant

_ELEMENT_BYTES = 4


def parameter_server(
    model: ClusterModel, num_model_bytes: int, compute_seconds: Seconds, push_steps: int, num_servers: int
) -> Timeline:
    """Every worker changes all shards, whenever the last push is over; no staleness is too large.

    Args:
        num_model_bytes: of the weights, in float32.
        compute_seconds: [iterations, workers].
    """
    num_servers = min(num_servers, compute_seconds.shape[1])
    targets = cache(lambda rank: shards(rank, num_servers, num_model_bytes // _ELEMENT_BYTES, _ELEMENT_BYTES))
    return asynchronous_exchanges(
        model, compute_seconds, lambda rank, _: targets(rank), period=1, wait_after=push_steps
    )


def _of(push_steps: int, num_servers: int) -> Program:
    return lambda model, parameter_bytes, compute: parameter_server(
        model, sum(parameter_bytes), compute, push_steps, num_servers
    )


VARIANTS = (
    Variant(
        "Parameter server, 4 ranks",
        "--algorithm parameter-server --servers 4",
        _of(1, 4),
        demand=35.0,
        among_hosts=True,
    ),
)
