"""Evaluation: of the consensus model on the whole validation set, split over ranks, and of every worker's own model.

Sums and counts are reduced, not means of means, and every validation sample is counted once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import islice

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.consensus_buffers import average_buffers
from pushreduce.communication.interface.agreement import AgreedError, agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.moving_average import MovingAverage
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Samples, Workload

_REESTIMATION_BATCHES = 50
_NUM_SHOWN_SAMPLES = 16


class EvaluationStoppedError(AgreedError):
    """A rank was asked to stop while it evaluated: there is no result. Raised on all ranks alike."""


@dataclass(frozen=True)
class Evaluation:
    """Results; all but `samples` are equal on all ranks."""

    measured: dict[str, float]
    """`validation_loss` and the workload's metrics, of the consensus model, or its moving average, on the whole
    validation set."""
    headline_by_rank: list[float | None]
    """The headline metric of each rank's own model, on its own part of the validation set; None: it has no samples."""
    consensus_distance: float
    """sqrt(mean_i ||x_i - consensus||^2) over the workers' parameters, each where its next gradient is taken."""
    samples: Samples | None
    """Rank 0: some samples and what the consensus model makes of them."""


def evaluate(
    algorithm: Algorithm,
    workload: Workload,
    own: Tensor,
    *,
    batch_norm: str,
    moving_average: MovingAverage | None = None,
    stop_wanted: Callable[[], bool] = lambda: False,
) -> Evaluation:
    """Evaluates the consensus of all workers, and what each was before they were drained. Collective.

    Call it after `algorithm.finish()`, with no step in between.

    Args:
        own: payload with this worker's parameters before it entered `finish()`; overwritten.
        batch_norm: "mean" or "reestimate", as in the settings.
        moving_average: what is measured in place of the consensus model.
        stop_wanted: asked between validation batches.

    Raises:
        AgreedError: a validation sample cannot be read.
        EvaluationStoppedError: a rank's `stop_wanted` said so; the workers are as they were.
    """
    model, communicator = algorithm.model, algorithm.communicator
    algorithm.parameters.swap(own)
    try:
        own_sums = agree(communicator, lambda: score(model, workload, stop_wanted)[0])
    finally:
        algorithm.parameters.swap(own)
    with algorithm.consensus():
        square = algorithm.parameters.squared_distance(own)
        with nullcontext() if moving_average is None else moving_average.in_place():
            if batch_norm == "reestimate":
                reestimate_batch_norm(model, workload, communicator)
            measured, batch = score_together(model, workload, communicator, stop_wanted)
            samples = None
            # Of a model that has diverged there is nothing to show, and what draws from its distribution would fail.
            if communicator.rank == 0 and batch is not None and math.isfinite(measured["validation_loss"]):
                model.eval()
                samples = workload.samples(model, batch, _NUM_SHOWN_SAMPLES)
                model.train()
    headline = workload.metrics[0].name
    squares = dict(zip(algorithm.worker_of_rank, communicator.allgather(square), strict=True))
    return Evaluation(
        measured=measured,
        headline_by_rank=[workload.measure(sums).get(headline) for sums in own_sums],
        consensus_distance=(sum(squares.values()) / len(squares)) ** 0.5,
        samples=samples,
    )


def score_together(
    model: nn.Module,
    workload: Workload,
    communicator: Communicator,
    stop_wanted: Callable[[], bool] = lambda: False,
) -> tuple[dict[str, float], Batch | None]:
    """What the workload measures of a model that all ranks hold, on the whole validation set; this rank's first batch.

    Collective.

    Raises:
        AgreedError: a validation sample cannot be read, or all are skipped.
        EvaluationStoppedError: as in `evaluate`.
    """
    first: list[Batch | None] = []

    def score_own_part() -> dict[str, float]:
        sums, batch = score(model, workload, stop_wanted)
        first.append(batch)
        return sums

    gathered = agree(communicator, score_own_part)
    names = dict.fromkeys(name for sums in gathered for name in sums)  # a rank without samples has none
    measured = workload.measure({name: sum(sums.get(name, 0.0) for sums in gathered) for name in names})
    if not measured:
        raise AgreedError("no validation sample can be read: replace the corrupt files")
    return measured, first[0]


@torch.no_grad()
def score(
    model: nn.Module, workload: Workload, stop_wanted: Callable[[], bool] = lambda: False
) -> tuple[dict[str, float], Batch | None]:
    """The workload's sums over this rank's part of the validation set, and its first batch.

    Raises:
        ValueError: a sample cannot be read.
        EvaluationStoppedError: `stop_wanted` said so before a batch; on this rank only.
    """
    was_training = model.training
    model.eval()
    like = next(model.parameters())
    sums: dict[str, float] = {}
    first = None
    try:
        for batch in workload.validation_batches():
            if stop_wanted():
                raise EvaluationStoppedError("stopped during an evaluation")
            on_device = batch.to(like.device, like.dtype)
            first = on_device if first is None else first
            for name, value in workload.score(model, on_device).items():
                sums[name] = sums.get(name, 0.0) + value
    finally:
        model.train(was_training)
    return sums, first


def reestimate_batch_norm(model: nn.Module, workload: Workload, communicator: Communicator) -> None:
    """BatchNorm's running statistics from the first batches of every shard, in place of what they were. Collective.

    Raises:
        AgreedError: a training sample cannot be read.
    """
    like = next(model.parameters())
    batches = islice(workload.train_batches(), _REESTIMATION_BATCHES)
    inputs = (batch.to(like.device, like.dtype).inputs for batch in batches)
    agree(communicator, lambda: update_bn(inputs, model))
    average_buffers(model, communicator)
