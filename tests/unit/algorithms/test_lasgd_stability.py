"""Up to which learning rate LASGD(1) converges on a quadratic, by where gradients are taken (`--gradient-point`).

Its update is linear there, and falls into two: of the workers' mean, and of how far each is from it. A run converges
where both maps shrink what they are applied to.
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
    """A local step at curvature x rate `a`, and the synchronisation after it, of [x, y, momentum, s]."""
    x, y, velocity, s = state
    velocity = MOMENTUM * velocity + a * y
    moved = -(a * y + MOMENTUM * velocity if nesterov else velocity)
    z = s if of_mean else 0.0  # distances from the mean add up to nothing
    x = z + (x + moved - s)
    return np.array([x, z + c * (x - z), velocity, x])


def spectral_radius(a: float, c: float, *, of_mean: bool, nesterov: bool = True) -> float:
    columns = [step(unit, a, c, of_mean=of_mean, nesterov=nesterov) for unit in np.eye(4)]
    return float(np.abs(np.linalg.eigvals(np.stack(columns, axis=1))).max())


@pytest.mark.parametrize(
    ("c", "of_mean", "limit"), [(1.0, True, 1.36), (1.0, False, 0.68), (0.7, True, 1.48), (0.7, False, 0.97)]
)
def test_workers_stay_together_at_larger_rates_where_gradients_are_taken_nearer_to_the_mean(
    c: float, of_mean: bool, limit: float
) -> None:
    below, above = (spectral_radius(limit * share, c, of_mean=of_mean) for share in (0.98, 1.02))
    assert below < 1.0 < above


@pytest.mark.parametrize(("nesterov", "of_paper", "of_many"), [(True, 0.68, 1.04), (False, 1.9, 0.29)])
def test_the_point_of_many_workers_helps_with_nesterovs_momentum_only(
    nesterov: bool, of_paper: float, of_many: float
) -> None:
    def is_stable(a: float, c: float) -> bool:
        return all(spectral_radius(a, c, of_mean=each, nesterov=nesterov) < 1.0 for each in (True, False))

    for c, limit in ((1.0, of_paper), (POINT_OF_MANY, of_many)):
        first_unstable = next(a for a in np.arange(0.01, 4.0, 0.01) if not is_stable(a, c))
        assert first_unstable == pytest.approx(limit, abs=0.015)


@pytest.mark.parametrize("c", [1.0, 0.7])
def test_the_page_does_these_updates(c: float) -> None:
    """Two workers, at 1 + 0.5 and 1 - 0.5."""
    a, num_steps = 0.4, 30

    def body(communicator):
        model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=a, momentum=MOMENTUM, nesterov=True)
        algorithm = LASGD(model, optimizer, communicator, LASGDSettings(gradient_point=c))
        nn.init.constant_(model.weight, 1.0 + 0.5 * (-1) ** communicator.rank)
        path = []
        for _ in range(num_steps):
            model.weight.grad = model.weight.detach().clone()  # of x^2 / 2
            algorithm.step(1)
            path.append(model.weight.item())
        algorithm.finish()
        return path

    def expected(start: float, *, of_mean: bool) -> np.ndarray:
        # Nothing has been sent before the first step, so that all of it is in s.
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
