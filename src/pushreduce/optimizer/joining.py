"""Checks and completes the arguments of a `DistributedOptimizer` that joins a job whose hosts come and go."""

from __future__ import annotations

import warnings
from typing import Any

from pushreduce import algorithms
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.communication.runtime.launch import is_notebook
from pushreduce.optimizer.guards.worker import GuardedWorker, workers_of


def settings_for(algorithm: str, given: dict[str, Any]) -> dict[str, Any]:
    """Returns the keywords of the algorithm."""
    if (
        algorithm not in (algorithms.AUTO, algorithms.STREAMING, "localsgd")
        or given.get("pace", "own") != "own"
    ):
        raise UsageError(
            'hosts can join only Local SGD at their own pace: pass algorithm="streaming", and no pace'
        )
    return given | {"pace": "own"}


def close_earlier_in_notebook(coordinator: Coordinator) -> None:
    """Lets a cell that is run again take the place of the optimizer from its last run."""
    for worker in list(workers_of(coordinator)):
        if worker.live and is_notebook():
            say(
                "pushreduce: the earlier DistributedOptimizer is closed, because only one of a process can join"
            )
            worker.close()


def refuse_second(coordinator: Coordinator, *, is_rebuilt: bool) -> None:
    """Raises UsageError unless this is the only algorithm of the process that joins."""
    if is_rebuilt:
        raise UsageError(
            "with join, the trainable parameters cannot change, because the other hosts would not follow: make all of "
            "them trainable at the start, and hold some still with a learning rate of 0"
        )
    if any(worker.live for worker in workers_of(coordinator)):
        raise UsageError(
            "only one DistributedOptimizer of a process can join: pass it a list of all optimizers, or close() the "
            "earlier one"
        )


def warn_of_same_data(worker: GuardedWorker) -> None:
    """Warns at the start of a job with `join` if the hosts do not share out their data.

    Call it after a step. A sampler that goes by the rank gives every host the same batches.
    """
    leader = worker.live_leader
    if leader is not None and not worker.has_sampler and leader.stats.messages <= 1:
        warnings.warn(
            "every host has a rank 0, so all may train on the same batches: give the loader to optimizer.prepare(), or "
            "give each host its own data",
            stacklevel=1,
        )
