"""Runs `auto`, `forecast` and `streaming` on real ranks."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.speed.step_clock import NUM_TIMED_STEPS

pytestmark = pytest.mark.real
WIDTH, NUM_LAYERS = 16, 4


def build(communicator, algorithm):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS)))
    inner = torch.optim.AdamW(model.parameters())
    return model, DistributedOptimizer(inner, model, algorithm, communicator=communicator)


def train(model, optimizer, steps):
    for step in steps:
        generator = torch.Generator().manual_seed(100 * step + optimizer.communicator.rank)
        inputs = torch.randn(8, WIDTH, generator=generator)
        optimizer.zero_grad()
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
    optimizer.finish()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


@pytest.mark.slow_except("*-auto-allreduce")
@pytest.mark.parametrize(
    ("algorithm", "expected"), [("auto", "allreduce"), ("forecast", "pipesgd"), ("streaming", "localsgd")]
)
def test_each_name_ends_with_equal_weights_and_its_state_resumes_under_auto(ranks, algorithm, expected):
    def body(communicator):
        model, optimizer = build(communicator, algorithm)
        train(model, optimizer, range(NUM_TIMED_STEPS + 7))
        other, resumed = build(communicator, "auto")
        assert resumed.name == "allreduce"
        other.load_state_dict(model.state_dict())
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        assert resumed.name == optimizer.name
        weights = train(model, optimizer, range(20, 32))
        assert train(other, resumed, range(20, 32)) == weights
        optimizer.close()
        resumed.close()
        assert not any(each._post_accumulate_grad_hooks for each in model.parameters())
        return resumed.name, weights

    names, weights = zip(*ranks.run(body), strict=True)
    assert set(names) == {expected if ranks.size > 1 else "allreduce"}
    torch.testing.assert_close(weights, (weights[0],) * ranks.size, rtol=0, atol=1e-6)
