"""The exponential moving average (EMA) of the consensus model, which a run with `--ema-decay` evaluates and saves.

Averaging over time and averaging over workers are both linear, so their order does not matter. Each rank averages its
own parameters without communicating, and the mean over workers is taken only when the EMA is needed.

Time is counted in global samples, because workers take different numbers of steps. Each step of a slow worker therefore
has more weight, and the EMA spans the same number of epochs at any batch size.

The EMA is bias-corrected, as if divided by 1 - decay^t. The initial model has no weight in it, and after a few steps
it is close to the plain mean of those steps.

BatchNorm's running statistics are averaged along with the weights. With `--batch-norm reestimate` they are recomputed
for the averaged weights instead, which is exact.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.consensus_buffers import average_buffers
from pushreduce.algorithms.base.differing import differing
from pushreduce.algorithms.base.progress import Timed
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.research.training.rank_model import weight_in_mean


class MovingAverage:
    """One rank's part of the EMA. It keeps a float32 copy of the parameters, and a second one inside `in_place`.

    Args:
        algorithm: The algorithm whose model is averaged. The EMA uses the parameters at which the next gradient is
            computed, which for SGP are the de-biased parameters z.
        decay: The factor by which the old average decays every `samples` samples.
        samples: The period of the decay, in global samples.
    """

    def __init__(self, algorithm: Algorithm, *, decay: float, samples: int) -> None:
        self._algorithm = algorithm
        self._decay_rate = -math.log(decay) / samples
        self._parameters = algorithm.parameters.new_payload()
        self._model_buffers = [buffer for buffer in algorithm.model.buffers() if buffer.is_floating_point()]
        self._buffers = [
            torch.empty_like(buffer, dtype=torch.promote_types(buffer.dtype, torch.float32))
            for buffer in self._model_buffers
        ]
        self.begin()

    def continue_with(self, algorithm: Algorithm) -> None:
        """Takes an algorithm that has replaced the earlier one, and has the same parameters."""
        self._algorithm = algorithm

    def begin(self) -> None:
        """Resets the average to the current model."""
        self._algorithm.parameters.copy_to(self._parameters)
        _copy(self._model_buffers, self._buffers)
        self._samples = self._algorithm.progress.samples
        self._weight = 0.0  # The total weight of all steps so far, for the bias correction.

    @torch.no_grad()
    def update(self) -> None:
        """Adds the current model to the average. Call it after every step."""
        samples = self._algorithm.progress.samples
        # This rank's earlier estimate was above the count that the ranks have since agreed on.
        if samples <= self._samples:
            return
        algorithm = self._algorithm
        with Timed(
            algorithm.stats, "local_update_seconds", algorithm.communicator.clock, algorithm.device_timer
        ):
            new = -math.expm1(self._decay_rate * (self._samples - samples))
            self._samples = samples
            self._weight += new * (1.0 - self._weight)
            share = new / self._weight
            self._parameters.mul_(1.0 - share)
            algorithm.parameters.add_to(self._parameters, alpha=share)
            if self._buffers:
                new_buffers = [
                    b.to(own.dtype) for b, own in zip(self._model_buffers, self._buffers, strict=True)
                ]
                torch_private.foreach_lerp_(self._buffers, new_buffers, share)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Temporarily loads the mean of all workers' EMAs into the model.

        Enter it on all ranks and inside `algorithm.consensus()`, which restores the buffers afterwards.
        """
        algorithm = self._algorithm
        communicator = self._algorithm.communicator
        if differing(communicator, {"moving_average": self._parameters}):
            mean = self._parameters * weight_in_mean(algorithm)
            communicator.average(mean, "observer.moving_average", out=mean)
        else:
            mean = self._parameters.clone()
        algorithm.parameters.swap(mean)
        self.load_buffers()
        average_buffers(algorithm.model, communicator, algorithm.statistics_weight)
        try:
            yield
        finally:
            algorithm.parameters.swap(mean)

    def copy_weights(self) -> torch.Tensor:
        """Returns this rank's average of its parameters as one vector in host memory."""
        return self._parameters.to("cpu", copy=True)

    def load_buffers(self) -> None:
        """Overwrites the model's buffers with this rank's averages of them."""
        _copy(self._buffers, self._model_buffers)

    def broadcast(self) -> None:
        """Gives all ranks the average of rank 0's parameters. It is collective.

        The running statistics start again from the model's, because rank 0 may have computed no samples for its own.
        """
        _copy(self._model_buffers, self._buffers)
        communicator = self._algorithm.communicator
        broadcast_tensors(communicator, [self._parameters], "moving_average")
        self._samples, self._weight = communicator.allgather((self._samples, self._weight))[0]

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
        self._samples = state["samples"]
        self._weight = state["weight"]


def _copy(sources: Sequence[torch.Tensor], targets: Sequence[torch.Tensor]) -> None:
    for source, target in zip(sources, targets, strict=True):
        target.copy_(source)
