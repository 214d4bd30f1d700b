"""Unchanged values together with frequent drains, mixed hardware and very small updates."""

import pytest
import torch
from torch import nn

from pushreduce.algorithms.localsgd import algorithm as local_sgd
from pushreduce.algorithms.oracles.compressed import CompressedMean
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.weight_decay import remove_decay
from pushreduce.optimizer.optimizer import DistributedOptimizer


def wrap(communicator, **settings):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))
    inner = torch.optim.Adam(model.parameters(), 1e-2)
    return model, DistributedOptimizer(inner, model, communicator=communicator, **settings)


def step_and_prune(model, optimizer):
    optimizer.zero_grad()
    model(torch.eye(8) + optimizer.communicator.rank).square().sum().backward()
    optimizer.step()
    model[1].weight.data.fill_diagonal_(0.0)


@pytest.fixture(params=[1e-5, 0.5])
def hardware_error(request, monkeypatch):
    exact, generator = local_sgd.make_isotropic, torch.Generator().manual_seed(0)

    def inexact(matrix):
        exact(matrix)
        matrix.mul_(1 + request.param * torch.randn(matrix.shape, generator=generator))

    monkeypatch.setattr(local_sgd, "make_isotropic", inexact)
    return request.param


@pytest.mark.parametrize(
    "settings", [{"algorithm": "pipesgd"}, {"algorithm": "localsgd", "outer": "isoloco"}]
)
def test_resets_are_found_although_a_drain_follows_every_step(settings):
    def body(communicator):
        model, optimizer = wrap(communicator, **settings)
        for _ in range(10):
            step_and_prune(model, optimizer)
            optimizer.finish()
        return model[1].weight.diagonal().any()

    assert not any(SimulatedCluster(2).run(body))


def test_pruning_on_mixed_hardware_needs_no_average_of_the_model(hardware_error):
    def body(communicator):
        model, optimizer = wrap(communicator, algorithm="localsgd", outer="isoloco", local_steps=2)
        for _ in range(5):
            step_and_prune(model, optimizer)
        names, average = [], communicator.average
        communicator.average = lambda tensor, name, **more: (
            names.append(name) or average(tensor, name, **more)
        )
        with optimizer.consensus():
            assert not any("consensus.weights" in name for name in names)
            assert not model[1].weight.diagonal().any()
            return model[1].weight.detach().clone()

    torch.testing.assert_close(*SimulatedCluster(2).run(body), rtol=0, atol=1e-5)


@pytest.mark.parametrize("staleness", [0, 1])
def test_an_outer_optimizer_tells_the_smallest_update_from_none(staleness):
    start, eps = torch.linspace(1.1, 1.9, 64), torch.finfo(torch.float32).eps
    gradient = (torch.arange(64) % 2).float()
    settings = {"outer": "nesterov", "outer_lr": 1.0, "outer_momentum": 0.0, "local_steps": 1}

    def body(communicator):
        model = nn.ParameterList([start.clone()])
        inner = torch.optim.SGD(model.parameters(), eps)
        optimizer = DistributedOptimizer(
            inner, model, "localsgd", communicator=communicator, staleness=staleness, **settings
        )
        for _ in range(4):
            model[0].grad = gradient.clone()
            optimizer.step()
        optimizer.finish()
        return model[0].detach()

    assert torch.equal(SimulatedCluster(3).run(body)[0], start - 4 * eps * gradient)


@pytest.mark.parametrize(
    ("of_rows", "expected"),
    [([-1.0], 0.0), ([-1.0, -0.01], -0.01), ([-0.001, -0.01], -0.01), ([0.0, -0.01], 0.0)],
    ids=["pruned", "pruned and decayed", "reset and decayed", "unchanged and decayed"],
)
def test_rows_that_a_script_writes_are_not_taken_for_decay(of_rows, expected):
    generator = torch.Generator().manual_seed(0)
    weights, change = torch.randn(2, 64, 16, dtype=torch.float64, generator=generator)
    change *= 0.02
    for row, factor in enumerate(of_rows):
        change[row] = factor * weights[row]
    oracle, replayed = CompressedMean("2bit", [[0, 64, 16]], 1, 0, {"decaying": [0]}), change.clone()
    oracle.take_decay(replayed.view(1, -1).numpy(), weights.view(-1).numpy())
    assert float(remove_decay(change, weights, 10)) == pytest.approx(expected)
    torch.testing.assert_close(change, replayed)


@pytest.mark.parametrize(
    "settings", [{"algorithm": "pipesgd"}, {"algorithm": "localsgd", "outer": "isoloco"}]
)
def test_the_consensus_stays_within_a_clamp_until_the_script_lifts_it(settings):
    def body(communicator):
        (model, optimizer), largest = wrap(communicator, **settings), []
        for limit in (0.0625, 1.0):
            for _ in range(12):
                step_and_prune(model, optimizer)
                model[2].weight.data.clamp_(-limit, limit)
            for _ in range(2):
                with optimizer.consensus():
                    largest.append(float(model[2].weight.data.abs().max()))
        return largest

    largest = SimulatedCluster(2).run(body)[0]
    assert largest[0] == largest[1] == 0.0625 < largest[2] == largest[3]
