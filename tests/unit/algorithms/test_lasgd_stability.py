"""Tests the largest learning rate at which LASGD(1) converges on a quadratic, for each `--gradient-point`.

On a quadratic, the update is linear and splits into two maps: one for the workers' mean, and one for each worker's
deviation from it. A run converges if both are contractions.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.algorithms.lasgd.settings import POINT_OF_MANY, LASGDSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster

MOMENTUM = 0.9


def step(state: np.ndarray, a: float, c: float, *, of_mean: bool, nesterov: bool = True) -> np.ndarray:
    """Applies a local step and a synchronisation to [x, y, momentum, s]. `a` is curvature times learning rate."""
    x, y, velocity, s = state
    velocity = MOMENTUM * velocity + a * y
    moved = -(a * y + MOMENTUM * velocity if nesterov else velocity)
    z = s if of_mean else 0.0  # The deviations from the mean sum to zero.
    x = z + (x + moved - s)
    return np.array([x, z + c * (x - z), velocity, x])


def spectral_radius(a: float, c: float, *, of_mean: bool, nesterov: bool = True) -> float:
    columns = [step(unit, a, c, of_mean=of_mean, nesterov=nesterov) for unit in np.eye(4)]
    return float(np.abs(np.linalg.eigvals(np.stack(columns, axis=1))).max())


@pytest.mark.parametrize(
    ("c", "of_mean", "limit"), [(1.0, True, 1.36), (1.0, False, 0.68), (0.7, True, 1.48), (0.7, False, 0.97)]
)
def test_a_gradient_point_nearer_the_mean_allows_larger_learning_rates(
    c: float, of_mean: bool, limit: float
) -> None:
    below, above = (spectral_radius(limit * share, c, of_mean=of_mean) for share in (0.98, 1.02))
    assert below < 1.0 < above


@pytest.mark.parametrize(
    ("nesterov", "paper_limit", "many_workers_limit"), [(True, 0.68, 1.04), (False, 1.9, 0.29)]
)
def test_the_default_for_many_workers_helps_only_with_nesterov_momentum(
    nesterov: bool, paper_limit: float, many_workers_limit: float
) -> None:
    def is_stable(a: float, c: float) -> bool:
        return all(spectral_radius(a, c, of_mean=each, nesterov=nesterov) < 1.0 for each in (True, False))

    for c, limit in ((1.0, paper_limit), (POINT_OF_MANY, many_workers_limit)):
        first_unstable = next(a for a in np.arange(0.01, 4.0, 0.01) if not is_stable(a, c))
        assert first_unstable == pytest.approx(limit, abs=0.015)


@pytest.mark.parametrize("c", [1.0, 0.7])
def test_the_implementation_follows_the_linear_model(c: float) -> None:
    """Two workers start at 1 + 0.5 and 1 - 0.5."""
    a, num_steps = 0.4, 30

    def body(communicator):
        model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=a, momentum=MOMENTUM, nesterov=True)
        algorithm = LASGD(model, optimizer, communicator, LASGDSettings(gradient_point=c))
        nn.init.constant_(model.weight, 1.0 + 0.5 * (-1) ** communicator.rank)
        path = []
        for _ in range(num_steps):
            model.weight.grad = model.weight.detach().clone()  # The gradient of x^2 / 2.
            algorithm.step(1)
            path.append(model.weight.item())
        algorithm.finish()
        return path

    def expected(start: float, *, of_mean: bool) -> np.ndarray:
        # Nothing is sent before the first step, so s includes that whole step.
        velocity = a * start
        x = start - (a * start + MOMENTUM * velocity)
        states = [np.array([x, x, velocity, x])]
        while len(states) < num_steps:
            states.append(step(states[-1], a, c, of_mean=of_mean))
        return np.array([y for _, y, _, _ in states])

    mean, distance = expected(1.0, of_mean=True), expected(0.5, of_mean=False)
    first, second = SimulatedCluster(2).run(body)
    np.testing.assert_allclose(first, mean + distance, rtol=1e-10, atol=1e-12)
    np.testing.assert_allclose(second, mean - distance, rtol=1e-10, atol=1e-12)
