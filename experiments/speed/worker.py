"""The model that every system trains, and a worker that trains it without communication.

This module defines when a gradient is ready and what counts as compute time. systems.py adds the communication.
"""

from __future__ import annotations

from collections import Counter
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from experiments.speed.pieces import NUM_LAYERS, WIDTH
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.compute.emulated_compute import EmulatedCompute
from pushreduce.research.training.settings.training import EmulationSettings

BATCH_SIZE = 1


def build_model() -> nn.Sequential:
    """Returns a model [batch, WIDTH] -> [batch, WIDTH] with equal layers, so that all gradients take equally long."""
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(NUM_LAYERS):
        layer = nn.Linear(WIDTH, WIDTH, bias=False)
        nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
        model.extend([layer, nn.ReLU()])
    return model


def samples(step: int, rank: int, num_ranks: int) -> torch.Tensor:
    """Returns the inputs and targets of a rank's step, [2, BATCH_SIZE, WIDTH]."""
    generator = torch.Generator().manual_seed(step * num_ranks + rank)
    return torch.randn(2, BATCH_SIZE, WIDTH, generator=generator)


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """Returns the optimizer that all systems use."""
    return torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)


def flatten(model: nn.Module) -> torch.Tensor:
    """Returns a copy of the parameters, [NUM_PARAMETERS]."""
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def updates_of_all(steps: range, num_ranks: int) -> torch.Tensor:
    """Returns the total update of a single worker that has the samples of all ranks, [NUM_PARAMETERS]."""
    model = build_model()
    initial, optimizer = flatten(model), build_optimizer(model)
    for step in steps:
        inputs, targets = torch.cat([samples(step, rank, num_ranks) for rank in range(num_ranks)], dim=1)
        optimizer.zero_grad()
        functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    return flatten(model) - initial


class Worker:
    """Trains the model. This base class does not communicate.

    Args:
        communicator: this rank's communicator.
        compute: the emulated compute time, which includes the millisecond of real computation.
    """

    def __init__(self, communicator: Communicator, compute: EmulationSettings) -> None:
        self.communicator, self._clock = communicator, communicator.clock
        self.model = build_model()
        self._net: nn.Module = self.model
        self._initial = flatten(self.model)
        self.optimizer: Any = build_optimizer(self.model)
        # Create this first, so that its hooks wait before any other hook can send the gradient.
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
        """Notes when the last gradient of `backward()` is ready, because DDP waits before `backward()` returns."""
        self._ready = (self._clock.now(), self.communication_seconds())

    def distance_moved(self) -> torch.Tensor:
        """Returns the parameters minus the initial parameters, [NUM_PARAMETERS]."""
        return flatten(self.model) - self._initial

    def take_step(self, index: int) -> float:
        """Takes one step on samples that depend on `index` and the rank, and returns its compute seconds.

        The time of Horovod's and DDP's hooks in `backward()` counts as compute, so the emulated compute time hides it.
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
        """Returns the context in which the forward and backward pass run."""
        return nullcontext()

    def communication_seconds(self) -> float:
        """Returns the seconds spent in communication hooks so far."""
        return 0.0

    def update(self) -> None:
        """Updates the model after `backward()`."""
        self.optimizer.step()

    def steps_per_allreduce(self) -> Counter[int]:
        """Returns a copy of LASGD's counter."""
        return Counter()

    def drain(self) -> None:
        """Waits until no messages are in flight."""

    def close(self) -> None:
        """Releases the resources that shutting down Horovod and the process group does not release."""
