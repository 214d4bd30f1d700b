"""Refuses the kinds of job that no trainer can run."""

from __future__ import annotations

from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.guards.worker import GuardedWorker


def refuse_in_trainer(worker: GuardedWorker) -> None:
    """Raises UsageError if hosts may join the worker's job, or if its model is sharded.

    Lightning, Transformers and Accelerate assume that all ranks are alike, and known from the start.
    """
    hosts_may_join = worker.live is not None
    if hosts_may_join:
        raise UsageError(
            "Lightning, Transformers and Accelerate would give all hosts that join the same batches: write the loop "
            "yourself with optimizer.prepare(), or remove join"
        )
    if worker.sharded is not None:
        raise UsageError(
            "Lightning, Transformers and Accelerate cannot train a sharded model with a DistributedOptimizer: "
            "write the loop yourself, or remove fully_shard"
        )
