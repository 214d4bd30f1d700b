"""`torch.compile` around the optimizer's calls does not change the result."""

from __future__ import annotations

import pytest
import torch
from resumed_runs import ISOLOCO, Run, every_candidate

import pushreduce
from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.fixture(autouse=True)
def _nothing_is_compiled_yet():
    torch.compiler.reset()


def compiled(function):
    return torch.compile(function, backend="eager")


def train(communicator, candidate, around_step, around_all):
    run = Run(
        communicator, candidate, lambda model: torch.optim.AdamW(model.parameters(), torch.tensor(0.01))
    ).wrap()
    model, optimizer = run.model, run.optimizer
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    update = around_step(optimizer.step)

    @around_all
    def step(inputs):
        optimizer.zero_grad()
        with optimizer.no_sync():
            model(inputs[:2]).square().mean().backward()
        (loss := model(inputs[2:]).square().mean()).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        update()
        scheduler.step()
        return pushreduce.mean(loss.detach(), communicator=communicator)

    return [float(step(run.batch(number))) for number in range(7)] + around_all(run.end)()


def unchanged(function):
    return function


def assert_equals_eager(candidate, *wrappers):
    expected = SimulatedCluster(2).run(lambda each: train(each, candidate, unchanged, unchanged))[0]
    for result in SimulatedCluster(2).run(lambda each: train(each, candidate, *wrappers)):
        assert result == pytest.approx(expected, abs=1e-6)


@every_candidate(ISOLOCO)
def test_a_compiled_update(candidate):
    assert_equals_eager(candidate, compiled, unchanged)


@every_candidate()
def test_a_compiled_training_step(candidate):
    assert_equals_eager(candidate, unchanged, compiled)


def test_a_full_graph_is_refused_with_the_remedy_before_anything_is_sent():
    def body(communicator):
        run = Run(communicator, ISOLOCO).wrap()
        with pytest.raises(Exception, match="remove fullgraph=True"):
            torch.compile(lambda: run.optimizer.step(), backend="eager", fullgraph=True)()
        assert run.end()[0] == 0

    SimulatedCluster(2).run(body)
