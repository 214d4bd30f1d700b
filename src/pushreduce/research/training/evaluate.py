"""Scores a model on a rank's part of the validation set, and combines the ranks' results.

The ranks add up sums and counts instead of means, so that every sample counts exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import islice

import torch
from torch import nn
from torch.optim.swa_utils import update_bn

from pushreduce.algorithms.base.consensus_buffers import average_buffers
from pushreduce.communication.interface.agreement import AgreedError, agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Workload

_REESTIMATION_BATCHES = 50
NO_SAMPLES = "no validation sample can be read: replace the corrupt files"
_OwnPasses = Callable[[], AbstractContextManager[None]]
"""See `RankModel.own_passes`."""


class EvaluationStoppedError(AgreedError):
    """A rank was asked to stop during an evaluation, so there is no result."""


def score_together(
    model: nn.Module,
    workload: Workload,
    communicator: Communicator,
    stop_wanted: Callable[[], bool] = lambda: False,
    own_passes: _OwnPasses = nullcontext,
) -> dict[str, float]:
    """Evaluates a model that is the same on all ranks on the whole validation set. Call it on all ranks.

    Raises:
        AgreedError: A validation sample cannot be read, or all samples were skipped.
        EvaluationStoppedError: `stop_wanted` returned True on some rank.
    """

    def score_own_part() -> dict[str, float]:
        with own_passes():
            return score(model, workload, stop_wanted)[0]

    if not (measured := workload.measure(total_of(agree(communicator, score_own_part)))):
        raise AgreedError(NO_SAMPLES)
    return measured


def total_of(gathered: Sequence[dict[str, float]]) -> dict[str, float]:
    """Adds up the ranks' results of `score`."""
    # A rank without samples reports no names.
    names = dict.fromkeys(name for sums in gathered for name in sums)
    return {name: sum(sums.get(name, 0.0) for sums in gathered) for name in names}


@torch.no_grad()
def score(
    model: nn.Module,
    workload: Workload,
    stop_wanted: Callable[[], bool] = lambda: False,
    batches: Iterable[Batch] | None = None,
) -> tuple[dict[str, float], Batch | None]:
    """Returns the workload's sums over the batches, and the first of them.

    Args:
        batches: By default, these are this rank's part of the validation set.

    Raises:
        ValueError: A sample cannot be read.
        EvaluationStoppedError: `stop_wanted` returned True before a batch. Only this rank raises the error.
    """
    was_training = model.training
    model.eval()
    parameter = next(model.parameters())
    sums: dict[str, float] = {}
    first = None
    try:
        for batch in workload.validation_batches() if batches is None else batches:
            if stop_wanted():
                raise EvaluationStoppedError("stopped during an evaluation")
            on_device = batch.to(parameter.device, parameter.dtype)
            first = on_device if first is None else first
            for name, value in workload.score(model, on_device).items():
                sums[name] = sums.get(name, 0.0) + value
    finally:
        model.train(was_training)
    return sums, first


def reestimate_batch_norm(
    model: nn.Module, workload: Workload, communicator: Communicator, own_passes: _OwnPasses = nullcontext
) -> None:
    """Recomputes BatchNorm's running statistics from the first batches of every shard. Call it on all ranks.

    Raises:
        AgreedError: A training sample cannot be read.
    """
    agree(communicator, lambda: estimate_batch_norm(model, workload, own_passes))
    average_buffers(model, communicator)


def estimate_batch_norm(model: nn.Module, workload: Workload, own_passes: _OwnPasses) -> None:
    """Recomputes BatchNorm's running statistics from the first batches of this rank's shard."""
    parameter = next(model.parameters())
    batches = islice(workload.train_batches(), _REESTIMATION_BATCHES)
    with own_passes():
        update_bn((batch.to(parameter.device, parameter.dtype).inputs for batch in batches), model)
