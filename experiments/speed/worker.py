"""The model that every system trains, and a step on it: a worker that knows no other.

Owns when a gradient is there and what counts as computation. What workers tell each other is systems.py's.
"""

from __future__ import annotations

from collections import Counter
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from pieces import NUM_LAYERS, WIDTH
from torch import nn
from torch.nn import functional

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.compute.emulated_compute import EmulatedCompute
from pushreduce.training.settings.emulation import EmulationSettings

BATCH_SIZE = 1


def build_model() -> nn.Sequential:
    """[batch, WIDTH] -> [batch, WIDTH]; layers of one size, so that all gradients take equally long."""
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(NUM_LAYERS):
        layer = nn.Linear(WIDTH, WIDTH, bias=False)
        nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
        model.extend([layer, nn.ReLU()])
    return model


def samples(step: int, rank: int, num_ranks: int) -> torch.Tensor:
    """Inputs and targets of a rank's step, [2, BATCH_SIZE, WIDTH]."""
    generator = torch.Generator().manual_seed(step * num_ranks + rank)
    return torch.randn(2, BATCH_SIZE, WIDTH, generator=generator)


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """Everybody's."""
    return torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)


def flatten(model: nn.Module) -> torch.Tensor:
    """A copy of the parameters, [NUM_PARAMETERS]."""
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def updates_of_all(steps: range, num_ranks: int) -> torch.Tensor:
    """What one worker that has the samples of all ranks adds to the parameters, [NUM_PARAMETERS]."""
    model = build_model()
    initial, optimizer = flatten(model), build_optimizer(model)
    for step in steps:
        inputs, targets = torch.cat([samples(step, rank, num_ranks) for rank in range(num_ranks)], dim=1)
        optimizer.zero_grad()
        functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    return flatten(model) - initial


class Worker:
    """Trains the model; this one alone.

    Args:
        communicator: this rank's.
        compute: the emulated computation; the real one takes a millisecond, a part of it.
    """

    def __init__(self, communicator: Communicator, compute: EmulationSettings) -> None:
        self.communicator, self._clock = communicator, communicator.clock
        self.model = build_model()
        self._net: nn.Module = self.model
        self._initial = flatten(self.model)
        self.optimizer: Any = build_optimizer(self.model)
        # First: its hooks must have waited before another's may send the gradient.
        self._compute = EmulatedCompute(
            compute,
            self.model,
            communicator,
            seed=0,
            passes_per_step=1,
            communication_seconds=self.communication_seconds,
        )
        self._ready = (0.0, 0.0)
        next(self.model.parameters()).register_post_accumulate_grad_hook(lambda _: self._note_ready())

    def _note_ready(self) -> None:
        """The first layer, the last in `backward()`, has its gradient. DDP waits before `backward()` returns."""
        self._ready = (self._clock.now(), self.communication_seconds())

    def distance_moved(self) -> torch.Tensor:
        """From the initial parameters, [NUM_PARAMETERS]."""
        return flatten(self.model) - self._initial

    def take_step(self, index: int) -> float:
        """One step on samples that depend on its number and the rank; the seconds of its computation.

        What Horovod's and DDP's hooks take in `backward()` counts as computation and so is hidden in the given time.
        """
        inputs, targets = samples(index, self.communicator.rank, self.communicator.size)
        start, communicated = self._clock.now(), self.communication_seconds()
        self.optimizer.zero_grad()
        with self._compute.spending(index), self.in_backward():
            functional.mse_loss(self._net(inputs), targets).backward()
        ready, communicated_when_ready = self._ready
        self.update()
        return ready - start - (communicated_when_ready - communicated)

    def in_backward(self) -> AbstractContextManager[None]:
        """Around the passes."""
        return nullcontext()

    def communication_seconds(self) -> float:
        """Spent in hooks so far."""
        return 0.0

    def update(self) -> None:
        """What follows `backward()`."""
        self.optimizer.step()

    def steps_per_allreduce(self) -> Counter[int]:
        """LASGD's counter, a copy."""
        return Counter()

    def drain(self) -> None:
        """Leaves nothing under way."""

    def close(self) -> None:
        """Gives back what the end of Horovod and of the process group does not."""
