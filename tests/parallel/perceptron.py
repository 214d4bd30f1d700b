"""A small network with a backbone and a head, and the settings under which scripts that change it are tested."""

from __future__ import annotations

import pytest
import torch
from choices_of_auto import CHOICES
from torch import nn

from pushreduce import algorithms

OF_AUTO = {
    f"{family}-{number}": {"algorithm": each.algorithm, **each.settings}
    for family, candidates in CHOICES.items()
    for number, each in enumerate(candidates)
}
SETTINGS = {
    **{name: {"algorithm": name} for name in algorithms.specs()},
    **OF_AUTO,
    "compressed": {"algorithm": "allreduce", "compression": "4bit"},
    "hosts": {"algorithm": "lasgd", "worker": "host"},
}


def with_settings(names=SETTINGS, short=("allreduce", "scaled-0", "sgd-0")):
    marks = {name: [] if name in short else [pytest.mark.further_settings] for name in names}
    return pytest.mark.parametrize(
        "settings", [pytest.param(SETTINGS[name], id=name, marks=marks[name]) for name in names]
    )


def network():
    """Returns four layers, of which the first is the backbone."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(16, 16), nn.Tanh()) for _ in range(4)))


def loss(model, rank, step):
    inputs = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + rank))
    return (model(inputs) - inputs.tanh()).square().sum(1).mean()


def train(model, optimizer, steps, limit=None):
    for step in steps:
        optimizer.zero_grad()
        loss(model, optimizer.communicator.rank, step).backward()
        if limit is not None:
            nn.utils.clip_grad_norm_(model.parameters(), limit)
        optimizer.step()


def values(module):
    return nn.utils.parameters_to_vector(module.parameters()).tolist()


def final(model, optimizer):
    """Returns the consensus weights of each layer, and closes the optimizer."""
    with optimizer.consensus():
        weights = [values(each) for each in model]
    optimizer.close()
    return weights
