"""Least squares with several outputs: a gradient that is a matrix worth two factors, unlike `least_squares.py`."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

NUM_OUTPUTS, NUM_INPUTS = 10, 12
SGD = {"lr": 0.02, "momentum": 0.9, "nesterov": True, "weight_decay": 1e-3}


def linear(dtype: torch.dtype = torch.float64) -> nn.Linear:
    """A matrix and a bias, of which the second is averaged in full."""
    torch.manual_seed(3)
    return nn.Linear(NUM_INPUTS, NUM_OUTPUTS, dtype=dtype)


def vector(model: nn.Module) -> np.ndarray:
    return parameters_to_vector(model.parameters()).detach().double().numpy().copy()


def batch(rank: int, step: int, num_samples: int) -> tuple[np.ndarray, np.ndarray]:
    random = np.random.default_rng([rank, step])
    return random.standard_normal((num_samples, NUM_INPUTS)), random.standard_normal(
        (num_samples, NUM_OUTPUTS)
    )


def gradient(rank: int, step: int, x: np.ndarray, num_samples: int) -> np.ndarray:
    """Of the mean over samples of |W a + c - y|^2 / 2, W [outputs, inputs] before c in x."""
    inputs, targets = batch(rank, step, num_samples)
    weight, bias = x[:-NUM_OUTPUTS].reshape(NUM_OUTPUTS, NUM_INPUTS), x[-NUM_OUTPUTS:]
    errors = (inputs @ weight.T + bias - targets) / num_samples
    return np.concatenate([(errors.T @ inputs).ravel(), errors.sum(axis=0)])


def set_gradient(model: nn.Linear, values: np.ndarray) -> None:
    weight, bias = np.split(values, [-NUM_OUTPUTS])
    model.weight.grad = torch.from_numpy(weight).view_as(model.weight).to(model.weight.dtype)
    model.bias.grad = torch.from_numpy(bias).to(model.weight.dtype)


def train(algorithm: Any, steps: range, num_samples: int, left_out: tuple[int, ...] = ()) -> None:
    rank = algorithm.communicator.rank
    for step in steps:
        set_gradient(algorithm.model, gradient(rank, step, vector(algorithm.model), num_samples))
        algorithm.communicator.clock.sleep(1e-4 * ((7 * step + 3 * rank) % 5))
        if step in left_out:
            algorithm.skip_step()
        else:
            algorithm.step(num_samples)
