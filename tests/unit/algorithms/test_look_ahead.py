"""Pipe-SGD's look-ahead: where gradients are taken, and what remains of it after `finish()`."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from pushreduce.algorithms.pipesgd.algorithm import PipeSGD
from pushreduce.algorithms.pipesgd.delay_compensation import LookAhead
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.mark.parametrize("staleness", [1, 3])
def test_with_equal_updates_gradients_are_taken_where_they_are_applied(staleness):
    def body(communicator):
        model = nn.ParameterList([torch.zeros(3)])
        settings = PipeSGDSettings(staleness, damped_rank=0, look_ahead=staleness)
        algorithm = PipeSGD(model, torch.optim.SGD(model.parameters(), 1.0), communicator, settings)
        points = []
        for _ in range(8):
            points.append(model[0][0].item())
            model[0].grad = -torch.ones(3)
            algorithm.step(1)
        algorithm.finish()
        algorithm.finish()
        return points, model[0][0].item()

    for points, end in SimulatedCluster(2).run(body):
        assert points == [0] * (staleness + 1) + list(range(staleness + 1, 8))
        assert end == 8


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_optimizers_weights_come_back_exactly_and_include_a_scripts_writes(dtype):
    generator = torch.Generator().manual_seed(0)
    weight = nn.Parameter((1 + torch.rand(1000, generator=generator)).to(dtype))
    look_ahead = LookAhead(FlatParameters([weight]), 1.0)
    for _ in range(3):
        look_ahead.before_update()
        updated = weight.data.add_(0.05 * torch.randn(1000, generator=generator)).clone()
        look_ahead.after_update()
        assert not torch.equal(weight, updated)
    weight.data[0] += 1.0
    look_ahead.retract()
    assert torch.equal(weight[1:], updated[1:])
    assert weight[0].item() == pytest.approx(updated[0].item() + 1.0, abs=0.02)
