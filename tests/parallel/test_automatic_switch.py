"""Runs `algorithm="auto"` on real ranks. The link and the step time are given, so that the choice is known."""

from __future__ import annotations

import copy
from collections import defaultdict
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.auto.measurement import Link
from pushreduce.engine.automatic_choice import NUM_TIMED_STEPS
from pushreduce.engine.optimizer import DistributedOptimizer

pytestmark = pytest.mark.real
WIDTH, NUM_LAYERS = 16, 4


@pytest.fixture
def link(monkeypatch):
    """Returns a function that sets the time of an all-reduce, in steps. Compressed averages take no time."""
    choose = Chooser.choose
    monkeypatch.setattr(Chooser, "choose", lambda self, _, *others, **__: choose(self, 1.0, *others))
    monkeypatch.setattr("pushreduce.algorithms.auto.choice.measure_arithmetic", lambda *_: 0.0)

    def set_to(steps):
        measured = Link(0.0, defaultdict(float, none=steps / (NUM_LAYERS * WIDTH**2)))
        monkeypatch.setattr("pushreduce.algorithms.auto.choice.measure_link", lambda *_: measured)

    return set_to


def build(communicator):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS)))
    inner = torch.optim.AdamW(model.parameters())
    return model, DistributedOptimizer(inner, model, "auto", communicator=communicator)


def train(model, optimizer, steps, num_passes=1, uses_no_sync=False):
    for step in steps:
        generator = torch.Generator().manual_seed(100 * step + optimizer.communicator.rank)
        optimizer.zero_grad()
        for number, inputs in enumerate(torch.randn(num_passes, 8, WIDTH, generator=generator), 1):
            with optimizer.no_sync() if uses_no_sync and number < num_passes else nullcontext():
                (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
    optimizer.finish()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


@pytest.mark.parametrize(("uses_no_sync", "expected"), [(True, "allreduce"), (False, "localsgd")])
def test_every_backward_pass_outside_no_sync_counts_as_an_all_reduce(ranks, link, uses_no_sync, expected):
    link(0.2)

    def body(communicator):
        model, optimizer = build(communicator)
        weights = train(model, optimizer, range(NUM_TIMED_STEPS + 7), 4, uses_no_sync)
        optimizer.close()
        assert not any(each._post_accumulate_grad_hooks for each in model.parameters())
        return optimizer.name, weights

    names, weights = zip(*ranks.run(body), strict=True)
    assert set(names) == {expected if ranks.size > 1 else "allreduce"}
    torch.testing.assert_close(weights, (weights[0],) * ranks.size, rtol=0, atol=1e-6)


def test_a_loaded_state_returns_to_its_choice_on_a_faster_link(ranks, link):
    def body(communicator):
        link(10.0)
        model, optimizer = build(communicator)
        train(model, optimizer, range(NUM_TIMED_STEPS + 7))
        link(0.0)
        other, resumed = build(communicator)
        assert resumed.name == "allreduce"
        other.load_state_dict(model.state_dict())
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        assert resumed.name == optimizer.name
        assert train(other, resumed, range(20, 32)) == train(model, optimizer, range(20, 32))
        optimizer.close()
        resumed.close()
        return resumed.name

    assert set(ranks.run(body)) == {"localsgd" if ranks.size > 1 else "allreduce"}
