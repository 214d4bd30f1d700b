"""A small model and a user's loop, for a simulated rank with a fake GPU. If `gpu` is None, they use the CPU."""

from __future__ import annotations

from contextlib import nullcontext

import torch
from fake_device import CUDA
from torch import nn
from torch.nn.utils import parameters_to_vector

CPU = torch.device("cpu")
STEP_SECONDS = 0.1


def new_model(gpu, **sgd):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16, affine=False), nn.Tanh(), nn.Linear(16, 4))
    model.register_buffer("table", torch.ones(3))
    model.to(CUDA if gpu else CPU)
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, **sgd)


def train(communicator, gpu, model, update, num_steps=9) -> None:
    generator = torch.Generator().manual_seed(communicator.rank)
    for inputs in torch.randn(num_steps, 8, 16, generator=generator).to(CUDA if gpu else CPU):
        with gpu.step() if gpu else nullcontext():
            (gpu.compute if gpu else communicator.clock.sleep)(STEP_SECONDS)
            model.zero_grad()
            update(model(inputs).square().mean())


def weights_of(model) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach().cpu()
