"""The exponential moving average of the consensus model, which a run with `--ema-decay` evaluates and saves.

An average over time is linear, as the mean over workers is: so every rank averages its own parameters, without a
message, and only where the average is looked at is the mean taken. Time is counted in global samples, since workers'
steps differ: a slow worker's fewer steps weigh more, and the average reaches back as many epochs whatever the batch.

It has no memory of the initial model: after few steps it is nearly their plain mean, as if divided by 1 - decay^t.

BatchNorm's running statistics are averaged with the weights that they belong to. With `--batch-norm reestimate` they
are measured anew, which is exact.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.consensus_buffers import average_buffers
from pushreduce.algorithms.base.progress import Timed


class MovingAverage:
    """One rank's part; memory: a float32 copy of the parameters, and another one inside `in_place`.

    Args:
        algorithm: whose model is averaged, where the next gradient is taken (of SGP the de-biased z).
        decay: what is kept of the average after `samples`.
        samples: of all ranks together.
    """

    def __init__(self, algorithm: Algorithm, *, decay: float, samples: int) -> None:
        self._algorithm = algorithm
        self._decay_rate = -math.log(decay) / samples
        self._parameters = algorithm.parameters.new_payload()
        self._of_model = [buffer for buffer in algorithm.model.buffers() if buffer.is_floating_point()]
        self._buffers = [
            torch.empty_like(buffer, dtype=torch.promote_types(buffer.dtype, torch.float32))
            for buffer in self._of_model
        ]
        self.begin()

    def begin(self) -> None:
        """Anew, with the present model."""
        self._algorithm.parameters.copy_to(self._parameters)
        _copy(self._of_model, self._buffers)
        self._samples = self._algorithm.progress.samples
        self._weight = 0.0  # of all steps so far, as if the average had begun at nought

    @torch.no_grad()
    def update(self) -> None:
        """Takes the model in; after every step."""
        samples = self._algorithm.progress.samples
        if samples <= self._samples:  # what this rank had believed ran ahead of what all have agreed on
            return
        with Timed(self._algorithm.stats, "local_update_seconds", self._algorithm.communicator.clock):
            new = -math.expm1(self._decay_rate * (self._samples - samples))
            self._samples = samples
            self._weight += new * (1.0 - self._weight)
            share = new / self._weight
            self._parameters.mul_(1.0 - share)
            self._algorithm.parameters.add_to(self._parameters, alpha=share)
            if self._buffers:
                new_buffers = [b.to(own.dtype) for b, own in zip(self._of_model, self._buffers, strict=True)]
                torch._foreach_lerp_(self._buffers, new_buffers, share)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """The mean of all workers' averages in the model, inside `algorithm.consensus()`, which restores buffers.

        Collective.
        """
        algorithm, communicator = self._algorithm, self._algorithm.communicator
        workers = algorithm.worker_of_rank
        ranks_of_worker = workers.count(workers[communicator.rank])
        # 1, unless hosts are unequal workers.
        equal_share = communicator.size / (len(set(workers)) * ranks_of_worker)
        mean = self._parameters * equal_share
        communicator.average(mean, "moving_average", out=mean)
        algorithm.parameters.swap(mean)
        _copy(self._buffers, self._of_model)
        average_buffers(algorithm.model, communicator)
        try:
            yield
        finally:
            algorithm.parameters.swap(mean)

    def state_dict(self) -> dict[str, Any]:
        return {
            "parameters": self._parameters,
            "buffers": self._buffers,
            "samples": self._samples,
            "weight": self._weight,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._parameters.copy_(state["parameters"])
        _copy(state["buffers"], self._buffers)
        self._samples, self._weight = state["samples"], state["weight"]


def _copy(sources: Sequence[torch.Tensor], targets: Sequence[torch.Tensor]) -> None:
    for source, target in zip(sources, targets, strict=True):
        target.copy_(source)
