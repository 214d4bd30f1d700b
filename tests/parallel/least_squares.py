"""A least-squares problem with different data on every rank, in PyTorch for the algorithms and NumPy for the oracle.

The gradient of mean((A x - y)^2) is 2/b A^T (A x - y). The NumPy version does not use the code under test.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

NUM_FEATURES = 7


def batch(rank: int, step: int, num_samples: int = 5) -> tuple[np.ndarray, np.ndarray]:
    """Returns the float64 features [num_samples, NUM_FEATURES] and targets [num_samples] for one step of one rank."""
    random = np.random.default_rng([rank, step])
    features = random.standard_normal((num_samples, NUM_FEATURES))
    return features, features @ np.arange(NUM_FEATURES) / NUM_FEATURES + 0.1 * rank


def gradient(rank: int, step: int, x: np.ndarray, num_samples: int = 5) -> np.ndarray:
    features, targets = batch(rank, step, num_samples)
    return 2.0 / num_samples * features.T @ (features @ x - targets)


def model(dtype: torch.dtype = torch.float64) -> nn.Linear:
    linear = nn.Linear(NUM_FEATURES, 1, bias=False, dtype=dtype)
    with torch.no_grad():
        linear.weight.copy_(torch.linspace(-1.0, 1.0, NUM_FEATURES))
    return linear


def loss(linear: nn.Linear, rank: int, step: int, num_samples: int = 5) -> torch.Tensor:
    features, targets = (
        torch.from_numpy(array).to(linear.weight.dtype) for array in batch(rank, step, num_samples)
    )
    return (linear(features)[:, 0] - targets).square().mean()


def backward(linear: nn.Linear, rank: int, step: int, num_samples: int = 5) -> torch.Tensor:
    """Computes the gradient of one step into `.grad`, and returns the loss."""
    value = loss(linear, rank, step, num_samples)
    value.backward()
    return value.detach()


def train_plainly(num_steps: int, **sgd: float) -> np.ndarray:
    """Trains with torch's SGD on rank 0's data. Every algorithm must give the same result with one worker."""
    linear = model()
    optimizer = torch.optim.SGD(linear.parameters(), **sgd)
    for step in range(num_steps):
        optimizer.zero_grad()
        backward(linear, 0, step)
        optimizer.step()
    return vector(linear)


def vector(linear: nn.Linear) -> np.ndarray:
    return linear.weight.detach().double().numpy().reshape(-1).copy()
