"""One rank's part of an evaluation of the consensus model and of the workers' own models.

An observation changes nothing: the rank copies its weights between two steps, and trains on while the copies are
averaged. A drained evaluation takes the consensus model from the algorithm instead, once no message is in flight.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from pushreduce.algorithms.base.consensus_buffers import SharedBuffers
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.interface.communicator import Handle, Observer
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.training.evaluate import (
    EvaluationStoppedError,
    estimate_batch_norm,
    reestimate_batch_norm,
    score,
)
from pushreduce.training.rank_model import weight_in_mean
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Samples

if TYPE_CHECKING:
    from pushreduce.training.run import Run

_NUM_SHOWN_SAMPLES = 16

type Waiting[T] = Generator[Callable[[], bool], None, T]
"""`Work` with a result."""


@dataclass
class Scores:
    """A rank's results. The sums are those of `Workload.score`."""

    validation: dict[str, float] = field(default_factory=dict)
    """The sums of the consensus model, or of its moving average, on this rank's part of the validation set."""
    training: dict[str, float] = field(default_factory=dict)
    """Its sums on some of this rank's training samples."""
    own: dict[str, float] | None = None
    """The sums of this rank's own model on the common samples, or None if all ranks have the consensus model."""
    squared_distance: float = 0.0
    """That of this worker's parameters from the consensus model's."""
    is_stopped: bool = False
    """Whether a signal has interrupted the scoring, so that the sums are incomplete."""


class Evaluator:
    """Scores the models of one rank. Its methods raise ValueError on this rank alone if a sample cannot be read."""

    def __init__(self, run: Run, observer: Observer, stop_wanted: Callable[[], bool]) -> None:
        self._run = run
        self._observer = observer
        self._stop_wanted = stop_wanted
        self._reestimates = run.settings.training.batch_norm == "reestimate"
        self.samples: Samples | None = None
        """On rank 0, a few samples with the predictions of the consensus model that was scored last."""

    def observe(self, name: str) -> Waiting[Scores]:
        """Copies this rank's model when it is first resumed, and scores the ranks' mean once that has arrived."""
        run = self._run
        algorithm = run.algorithm
        held = run.rank_model
        shares = self._validation_shares()
        # They are remembered by identity, because a pass may replace one, such as a table of positions.
        own_buffers = {buffer: buffer.clone() for buffer in held.module.buffers()}
        buffers = {buffer: buffer.clone() for buffer in own_buffers}
        own = mean = held.copy_weights()
        if algorithm.forecasts:
            with algorithm.without_forecast():
                mean = held.copy_weights()
        handles: list[Handle] = []
        if not self._are_replicas_identical:
            mean = self._average(own * weight_in_mean(algorithm), f"{name}.weights", handles)
        scored = mean
        with _standing_in(buffers):
            if (average := run.moving_average) is not None:
                scored = average.copy_weights().mul_(weight_in_mean(algorithm))
                self._average(scored, f"{name}.moving_average", handles)
                average.load_buffers()
            take_buffers = self._pool_buffers(name, handles)
        # If nothing has to be waited for, the model still holds `own`, and needs no memory for a second copy.
        is_live = not handles and scored is own
        yield from _until_done(handles)

        with _standing_in(buffers):
            take_buffers()
        if self._reestimates:
            handles = []
            with held.holding(scored), _standing_in(buffers), self._keeping_generators():
                estimate_batch_norm(held.module, run.workload, held.own_passes)
                take_buffers = self._pool_buffers(f"{name}.again", handles)
            is_live = is_live and not handles
            yield from _until_done(handles)
            with _standing_in(buffers):
                take_buffers()
        scores = Scores(squared_distance=0.0 if mean is own else _squared_distance(own, mean))
        with nullcontext() if is_live else held.holding(scored), _standing_in(buffers):
            self._score_consensus(scores, shares)
        if scored is not own or self._has_own_statistics:
            with held.holding(own), _standing_in(own_buffers):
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
    def _are_replicas_identical(self) -> bool:
        return self._run.algorithm.replicas_are_identical or self._run.communicator.size == 1

    @property
    def _has_own_statistics(self) -> bool:
        run = self._run
        return self._reestimates or (
            run.communicator.size > 1 and has_batch_statistics(run.rank_model.module)
        )

    def _validation_shares(self) -> Sequence[int]:
        order = self._run.divided_order
        return () if order is None else order.validation_shares()

    def _average(self, values: Tensor, name: str, handles: list[Handle]) -> Tensor:
        """Starts to replace `values` by their mean over the ranks, adds the handle to `handles`, and returns them."""
        if self._run.communicator.size > 1:
            handles.append(self._observer.average_async(values, name))
        return values

    def _pool_buffers(self, name: str, handles: list[Handle]) -> Callable[[], None]:
        """Starts to pool the model's buffers, and returns a function that loads the result once `handles` are done."""
        run = self._run
        ranks = run.communicator
        buffers = SharedBuffers(run.rank_model.module)
        if ranks.size == 1:
            return lambda: None
        if buffers.statistics:
            message = buffers.message(run.algorithm.statistics_weight)
            statistics = self._average(message, f"{name}.statistics", handles)
        if others := list(buffers.others.values()):
            # Those of rank 0 count, and an average is the only message that no rank has to wait for.
            values = torch.cat([buffer.double().reshape(-1) for buffer in others])
            self._average(values if ranks.rank == 0 else values.zero_(), f"{name}.buffers", handles)

        def take() -> None:
            if buffers.statistics:
                buffers.take_statistics(statistics)
            if others:
                parts = (values * ranks.size).split([buffer.numel() for buffer in others])
                for buffer, part in zip(others, parts, strict=True):
                    buffer.copy_((part if buffer.is_floating_point() else part.round()).view_as(buffer))

        return take

    def _score_consensus(self, scores: Scores, shares: Sequence[int]) -> None:
        """Fills in the sums of the model that is in place, and draws its samples."""
        run = self._run
        run.workload.validation_shares = shares
        scores.validation, batch = self._score(scores, run.workload.validation_batches())
        scores.training, _ = self._score(scores, run.workload.scored_train_batches())
        # A diverged model has no useful predictions, and sampling from its output distribution would fail.
        is_finite = all(map(math.isfinite, scores.validation.values()))
        with self._keeping_generators():
            self.samples = run.rank_model.samples(batch if is_finite else None, _NUM_SHOWN_SAMPLES)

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


def _until_done(handles: Sequence[Handle]) -> Waiting[None]:
    for handle in handles:
        if not handle.done():
            yield handle.done
        handle.wait()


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


def _squared_distance(first: Tensor, second: Tensor) -> float:
    pieces = in_cpu_pieces(first, second)
    return sum(
        float(torch.linalg.vector_norm(one - other, dtype=torch.float64)) ** 2 for one, other in pieces
    )
