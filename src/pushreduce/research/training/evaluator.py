"""One rank's part of an evaluation of the consensus model and of the workers' own models.

An observation changes nothing: the rank copies its weights between two steps, and trains on while the copies are
averaged. A drained evaluation takes the consensus model from the algorithm instead, once no message is in flight.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from pushreduce.algorithms.base.consensus_buffers import SharedBuffers
from pushreduce.algorithms.base.differing import checksums_of, is_plain
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.communication.interface.communicator import Communicator, Observer
from pushreduce.communication.interface.handles import Handle
from pushreduce.research.training.evaluate import (
    EvaluationStoppedError,
    estimate_batch_norm,
    reestimate_batch_norm,
    score,
)
from pushreduce.research.training.rank_model import weight_in_mean
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Samples

if TYPE_CHECKING:
    from pushreduce.research.training.run import Run

_NUM_SHOWN_SAMPLES = 16


@dataclass
class Scores:
    """A rank's results. The sums are those of `Workload.score`."""

    validation: dict[str, float] = field(default_factory=dict)
    """The sums of the consensus model, or of its moving average, on this rank's part of the validation set."""
    training: dict[str, float] = field(default_factory=dict)
    """Its sums on some of this rank's training samples."""
    of_model: dict[str, float] = field(default_factory=dict)
    """On rank 0, its values from `Workload.measure_model`."""
    own: dict[str, float] | None = None
    """The sums of this rank's own model on the common samples, or None if all ranks have the consensus model."""
    squared_distance: float = 0.0
    """That of this worker's parameters from the consensus model's."""
    is_stopped: bool = False
    """Whether a signal has interrupted the scoring, so that the sums are incomplete."""
    samples: Samples | None = None
    """On rank 0, a few samples with the consensus model's predictions."""


class Copies(NamedTuple):
    """What a rank has set aside for an observation. The weights are vectors in host memory."""

    own: Tensor
    consensus: Tensor
    """The weights whose mean over the ranks is the consensus model. They are `own` itself if no mean is needed."""
    scored: Tensor
    """The same for its moving average, or else `consensus` itself."""
    own_buffers: dict[Tensor, Tensor]
    """A copy for each buffer. The keys are no names, because a pass may replace one, such as a table of positions."""
    scored_buffers: dict[Tensor, Tensor]
    shared: SharedBuffers
    statistics_weight: float
    validation_shares: Sequence[int]


class Evaluator:
    """Scores the models of one rank. Its methods raise ValueError on this rank alone if a sample cannot be read."""

    def __init__(self, run: Run, observer: Observer, stop_wanted: Callable[[], bool]) -> None:
        self._run = run
        self._observer = observer
        self._stop_wanted = stop_wanted
        self._reestimates = run.settings.training.batch_norm == "reestimate"

    @property
    def sends_weights(self) -> bool:
        """Whether an observation has to wait for a mean of weights."""
        run = self._run
        return run.communicator.size > 1 and (
            not run.algorithm.replicas_are_identical or run.moving_average is not None
        )

    def take_copies(self) -> Copies:
        """Copies this rank's model between two steps. It does not communicate."""
        run = self._run
        algorithm = run.algorithm
        held = run.rank_model
        own = consensus = held.copy_weights()
        if algorithm.has_centre:
            consensus = algorithm.part_of_centre().mul_(run.communicator.size)
        elif algorithm.forecasts:
            with algorithm.without_forecast():
                consensus = held.copy_weights()
        elif not algorithm.replicas_are_identical and run.communicator.size > 1:
            consensus = own * weight_in_mean(algorithm)
        own_buffers = {buffer: buffer.clone() for buffer in held.module.buffers()}
        buffers = {buffer: buffer.clone() for buffer in own_buffers}
        scored = consensus
        if (average := run.moving_average) is not None:
            scored = average.copy_weights().mul_(weight_in_mean(algorithm))
            with _standing_in(buffers):
                average.load_buffers()
        shared, shares = SharedBuffers(held.module), self._validation_shares()
        return Copies(
            own, consensus, scored, own_buffers, buffers, shared, algorithm.statistics_weight, shares
        )

    def observe(self, copies: Copies, name: str) -> Waits[Scores]:
        """Averages the ranks' copies, and scores the result once it has arrived. All ranks call it."""
        run = self._run
        held = run.rank_model
        handles: list[Handle] = []
        if not run.algorithm.replicas_are_identical:
            handles += self._averaging(copies.consensus, f"{name}.weights")
        if copies.scored is not copies.consensus:
            handles += self._averaging(copies.scored, f"{name}.moving_average")
        yield from self._pool_buffers(copies, name)
        yield from until_done(*handles)
        flat = run.algorithm.parameters
        scores = Scores()
        if copies.consensus is not copies.own:
            with flat.redirected_to(copies.own):
                scores.squared_distance = flat.squared_distance(copies.consensus)
        if self._reestimates:
            with held.holding(copies.scored), _standing_in(copies.scored_buffers), self._keeping_generators():
                estimate_batch_norm(held.module, run.workload, held.own_passes)
            yield from self._pool_buffers(copies, f"{name}.again")
        with held.holding(copies.scored), _standing_in(copies.scored_buffers):
            self._score_consensus(scores, copies.validation_shares)
        if copies.scored is not copies.own or self._has_own_statistics:
            with held.holding(copies.own), _standing_in(copies.own_buffers):
                scores.own, _ = self._score(scores, run.workload.common_validation_batches())
        return scores

    def evaluate_drained(self, own: Tensor) -> Scores:
        """Scores the algorithm's consensus model. All ranks call it after a drain.

        Args:
            own: This rank's `copy_weights` from before the drain.
        """
        run = self._run
        held = run.rank_model
        average = run.moving_average
        with run.algorithm.consensus():
            scores = Scores(squared_distance=held.squared_distance(own))
            with nullcontext() if average is None else average.in_place():
                if self._reestimates:
                    with self._keeping_generators():
                        reestimate_batch_norm(held.module, run.workload, run.communicator, held.own_passes)
                self._score_consensus(scores, self._validation_shares())
        are_apart = any(run.communicator.allgather(scores.squared_distance))
        if are_apart or average is not None or self._has_own_statistics:
            with held.holding(own):
                scores.own, _ = self._score(scores, run.workload.common_validation_batches())
        return scores

    @property
    def _has_own_statistics(self) -> bool:
        run = self._run
        return self._reestimates or (
            run.communicator.size > 1 and has_batch_statistics(run.rank_model.module)
        )

    def _validation_shares(self) -> Sequence[int]:
        order = self._run.divided_order
        return () if order is None else order.validation_shares()

    def _averaging(self, values: Tensor, name: str) -> list[Handle]:
        """Starts to replace `values` by their mean over the ranks, and returns what has to be waited for."""
        return [self._observer.average_async(values, name)] if self._run.communicator.size > 1 else []

    def _pool_buffers(self, copies: Copies, name: str) -> Waits[None]:
        """Does to the scored copies what `average_buffers` does to a model, but never blocks."""
        ranks = self._run.communicator
        shared = copies.shared
        if ranks.size == 1:
            return
        if shared.statistics:
            with _standing_in(copies.scored_buffers):
                statistics = shared.message(copies.statistics_weight)
            yield from until_done(self._observer.average_async(statistics, f"{name}.statistics"))
            with _standing_in(copies.scored_buffers):
                shared.take_statistics(statistics)
        if not (
            others := [copies.scored_buffers[buffer] for buffer in shared.others.values() if is_plain(buffer)]
        ):
            return
        checksums = [checksum % 2**32 for checksum in checksums_of(others)]
        by_rank = yield from gather(self._observer, ranks, checksums, f"{name}.checksums")
        if others := [buffer for buffer, *sums in zip(others, *by_rank, strict=True) if len(set(sums)) > 1]:
            # Those of rank 0 count, and an average is the only message that no rank has to wait for.
            values = torch.cat([buffer.double().reshape(-1) for buffer in others])
            values = values.mul_(ranks.size) if ranks.rank == 0 else values.zero_()
            yield from until_done(self._observer.average_async(values, f"{name}.buffers"))
            for buffer, part in zip(others, values.split([each.numel() for each in others]), strict=True):
                buffer.copy_((part if buffer.is_floating_point() else part.round()).view_as(buffer))

    def _score_consensus(self, scores: Scores, shares: Sequence[int]) -> None:
        """Fills in the sums of the model that is in place, and draws its samples."""
        run = self._run
        run.workload.validation_shares = shares
        scores.validation, batch = self._score(scores, run.workload.validation_batches())
        scores.training, _ = self._score(scores, run.workload.scored_train_batches())
        # A diverged model has no useful predictions, and sampling from its output distribution would fail.
        is_finite = all(map(math.isfinite, scores.validation.values()))
        with self._keeping_generators():
            scores.samples = run.rank_model.samples(batch if is_finite else None, _NUM_SHOWN_SAMPLES)
            if not is_finite:  # A user's metric may fail on it too, which would hide the divergence.
                scores.of_model = {metric.name: math.nan for metric in run.workload.model_metrics}
            elif run.communicator.rank == 0 and not scores.is_stopped:
                scores.of_model = run.workload.measure_model(run.rank_model.module)

    def _score(self, scores: Scores, batches: Iterable[Batch]) -> tuple[dict[str, float], Batch | None]:
        """Works like `score`, but notes a signal in `scores`, because the other ranks still need this one."""
        held = self._run.rank_model
        try:
            with self._keeping_generators(), held.own_passes():
                return score(held.module, self._run.workload, self._stop_wanted, batches)
        except EvaluationStoppedError:
            scores.is_stopped = True
            return {}, None

    def _keeping_generators(self) -> AbstractContextManager[None]:
        """Returns a context whose random draws, such as a loader's seed, do not change those of the training."""
        device = self._run.device
        return torch.random.fork_rng([device] if device.type == "cuda" else [])


def until_done(*handles: Handle) -> Waits[None]:
    """Waits until these averages have replaced their buffers."""
    for handle in handles:
        if not handle.done():
            yield Wait(handle.done)
        handle.wait()


def gather(observer: Observer, ranks: Communicator, own: Sequence[int], name: str) -> Waits[list[list[int]]]:
    """Returns each rank's numbers, by averaging a table of zeros in which each fills its own line."""
    table = torch.zeros(ranks.size, len(own), dtype=torch.float64, device="cpu")
    table[ranks.rank] = table.new_tensor(own) * ranks.size
    yield from until_done(observer.average_async(table.view(-1), name))
    return table.round().long().tolist()


@contextmanager
def _standing_in(copies: Mapping[Tensor, Tensor]) -> Iterator[None]:
    """Lets the model read and write each buffer's copy in place of that buffer."""
    own = [(buffer, buffer.data) for buffer in copies]
    for buffer, copy in copies.items():
        buffer.data = copy
    try:
        yield
    finally:
        for buffer, data in own:
            buffer.data = data
