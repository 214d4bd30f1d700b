"""Tests the largest learning rate at which stale gradients converge on a quadratic, with and without damping."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from pushreduce.algorithms.pipesgd.algorithm import PipeSGD
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster

MOMENTUM = 0.9


def is_stable(a: float, staleness: int) -> bool:
    """Returns whether SGD with Nesterov momentum converges, where `a` is curvature times learning rate.

    With staleness K, all roots of z^K (z - 1) (z - mu) + a ((1 + mu) z - mu) must lie inside the unit circle.
    """
    moving = np.polymul([1.0, -1.0], [1.0, -MOMENTUM] + [0.0] * staleness)
    return bool(np.abs(np.roots(np.polyadd(moving, [a * (1 + MOMENTUM), -a * MOMENTUM]))).max() < 1.0)


@pytest.mark.parametrize(("staleness", "limit"), [(0, 1.36), (1, 0.25), (2, 0.081)])
def test_each_step_of_staleness_cuts_the_stable_learning_rate(staleness: int, limit: float) -> None:
    assert is_stable(0.95 * limit, staleness)
    assert not is_stable(1.05 * limit, staleness)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damped_rank", "steepest", "converges"),
    [(0, 0.2, True), (0, 0.3, False), (4, 2.0, True), (4, 3.0, False)],
)
def test_damping_lets_steep_directions_tolerate_ten_times_the_learning_rate(
    damped_rank: int, steepest: float, converges: bool
) -> None:
    """Two columns of a matrix [16, 16] have a high curvature."""
    curvatures = torch.tensor([steepest, steepest / 2, *[0.02] * 14], dtype=torch.float64)

    def body(communicator):
        torch.manual_seed(0)
        model = nn.Linear(16, 16, bias=False, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=MOMENTUM, nesterov=True)
        algorithm = PipeSGD(model, optimizer, communicator, PipeSGDSettings(damped_rank=damped_rank))
        for _ in range(400):
            model.weight.grad = curvatures * model.weight.detach()
            algorithm.step(1)
        algorithm.finish()
        return float(model.weight.detach().norm())

    distance = SimulatedCluster(2).run(body)[0]
    assert distance < 0.1 if converges else distance > 10.0
