"""A small run under each setting that `auto` can choose."""

from __future__ import annotations

import io

import pytest
import torch
from choices_of_auto import CHOICES
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.optimizer.optimizer import DistributedOptimizer

ISOLOCO, PIPESGD, LASGD = CHOICES["adam"][0], CHOICES["sgd"][0], CHOICES["muon"][0]


def every_candidate(*fast):
    """Parametrises a test. All candidates but the given ones are marked slow."""
    named = {f"{family}{i}": each for family, own in CHOICES.items() for i, each in enumerate(own)}
    cases = [
        pytest.param(each, id=name, marks=() if each in fast else pytest.mark.slow)
        for name, each in {"allreduce": ALL_REDUCE, **named}.items()
    ]
    return pytest.mark.parametrize("candidate", cases)


def adam(model):
    return torch.optim.AdamW(model.parameters(), 0.01)


class Run:
    def __init__(self, communicator, candidate, make=adam):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
        self.plain = self.optimizer = make(self.model)
        self.communicator, self.candidate = communicator, candidate

    def wrap(self):
        name, settings = self.candidate.algorithm, self.candidate.settings
        self.optimizer = DistributedOptimizer(
            self.plain, self.model, name, communicator=self.communicator, **settings
        )
        return self

    def batch(self, step):
        return torch.randn(4, 8, generator=torch.Generator().manual_seed(10 * step + self.communicator.rank))

    def train(self, num_steps=6):
        for inputs in map(self.batch, range(num_steps)):
            (self.model(inputs) - inputs).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def save(self, optimizer=None):
        torch.save(
            [self.model.state_dict(), (optimizer or self.optimizer).state_dict()], file := io.BytesIO()
        )
        return file.getvalue()

    def load(self, saved, optimizer=None):
        weights, state = torch.load(io.BytesIO(saved), weights_only=True, map_location="cpu")
        self.model.load_state_dict(weights)
        (optimizer or self.optimizer).load_state_dict(state)
        return self

    def end(self):
        """Returns the number of samples, followed by the consensus weights."""
        with self.optimizer.consensus():
            weights = nn.utils.parameters_to_vector(self.model.parameters()).tolist()
        self.optimizer.close()
        return [self.optimizer.algorithm.progress.samples, *weights]
