"""What AD-PSGD would take on a cluster, by the time line of workers at their own pace (`cluster/locked_vectors.py`)."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.algorithms.adpsgd.partners import is_passive, partner_of
from pushreduce.communication.simulated.cluster.locked_vectors import Target, asynchronous_exchanges
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant


def adpsgd(
    model: ClusterModel, num_model_bytes: int, compute_seconds: Seconds, exchange_steps: int, seed: int = 0
) -> Timeline:
    """Active workers change the vectors of passive ones, and those their own.

    Args:
        num_model_bytes: of the weights.
        compute_seconds: [iterations, workers].
        exchange_steps, seed: the setting, and of the partners.
    """
    num_workers = compute_seconds.shape[1]

    def targets(rank: int, exchange: int) -> Sequence[Target]:
        owner = rank if is_passive(rank) else partner_of(rank, exchange, num_workers, seed)
        return ((owner, num_model_bytes),)

    return asynchronous_exchanges(model, compute_seconds, targets, period=1, wait_after=exchange_steps)


def _of(exchange_steps: int) -> Program:
    return lambda model, parameter_bytes, compute: adpsgd(
        model, sum(parameter_bytes), compute, exchange_steps
    )


VARIANTS = (Variant("AD-PSGD", "--algorithm adpsgd", _of(1), demand=45.0, among_hosts=True),)
