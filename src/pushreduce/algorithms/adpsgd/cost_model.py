"""The cost model of AD-PSGD, based on the timeline of asynchronous exchanges in `cluster/locked_vectors.py`."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.algorithms.adpsgd.partners import is_passive, partner_of
from pushreduce.communication.simulated.cluster.locked_vectors import Target, asynchronous_exchanges
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.work import ADD, COPY, READ, Work


def adpsgd(
    model: ClusterModel,
    num_model_bytes: int,
    compute_seconds: Seconds,
    exchange_steps: int,
    seed: int = 0,
    *,
    has_real_locks: bool = False,
) -> Timeline:
    """Returns the timeline of AD-PSGD. An active worker updates a passive worker's vector, and a passive worker its
    own.

    Args:
        num_model_bytes: the size of the weights.
        compute_seconds: the compute times [iterations, workers].
        exchange_steps: the staleness.
        seed: the seed from which partners are drawn.
        has_real_locks: see `Vectors`.
    """
    num_workers = compute_seconds.shape[1]

    def targets(rank: int, exchange: int) -> Sequence[Target]:
        owner = rank if is_passive(rank) else partner_of(rank, exchange, num_workers, seed)
        return ((owner, num_model_bytes),)

    return asynchronous_exchanges(
        model, compute_seconds, targets, period=1, wait_after=exchange_steps, has_real_locks=has_real_locks
    )


# The change under the lock takes about as many passes as the snapshot and the update together.
_WORK = Work(passes=2 * (COPY + 2 * ADD) + READ, num_peers=1, overlap=1.0)
VARIANTS = (
    Variant(
        "AD-PSGD",
        "--algorithm adpsgd",
        lambda model, sizes, compute: adpsgd(model, sum(sizes), compute, 1, has_real_locks=True),
        demand=45.0,
        among_hosts=True,
        work=_WORK,
        needs_locks=True,
    ),
)
