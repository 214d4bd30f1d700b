"""The small training program that wrote the stored states of `DistributedOptimizer`, and that loads them again."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

import pushreduce

NUM_RANKS = 4


def build(communicator: Any, options: dict[str, Any]) -> tuple[nn.Module, Any]:
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    return model, pushreduce.DistributedOptimizer(optimizer, model, communicator=communicator, **options)


def train(model: nn.Module, optimizer: Any, rank: int) -> None:
    """Takes six steps on this rank's data and completes all communication."""
    for inputs in torch.randn(6, 4, 6, generator=torch.Generator().manual_seed(rank)):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), inputs.sum(dim=1, keepdim=True)).backward()
        optimizer.step(num_samples=len(inputs))
    optimizer.finish()
