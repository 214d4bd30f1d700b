"""A step hook may keep the gradients that it sees, and may edit them."""

import pytest
import torch

from pushreduce import DistributedOptimizer
from pushreduce.communication.simulated.communicator import SimulatedCluster

SETTINGS = {
    "allreduce": {"algorithm": "allreduce"},
    "powersgd": {"algorithm": "powersgd"},
    "pipesgd": {"algorithm": "pipesgd"},
    "forecast": {"algorithm": "pipesgd", "forecast": True, "compression": "4bit:hadamard"},
}
REGISTRATIONS = {
    "before": lambda optimizer, hook: optimizer.wrapped.register_step_pre_hook(hook),
    "after": lambda optimizer, hook: optimizer.wrapped.register_step_post_hook(hook),
    "wrapper": lambda optimizer, hook: optimizer.register_step_pre_hook(hook),
}


def train(ranks, setting, registration, hook):
    """Returns by how much the weights have moved."""
    model = torch.nn.Linear(16, 16, bias=False)
    plain = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = DistributedOptimizer(plain, model, communicator=ranks, **SETTINGS[setting])
    before = model.weight.detach().clone()
    with REGISTRATIONS[registration](optimizer, lambda *_: hook(model.weight.grad)):
        for _ in range(5):
            optimizer.zero_grad()
            model(torch.randn(4, 16)).square().mean().backward()
            optimizer.step()
        optimizer.finish()
    return float(torch.dist(before, model.weight.detach()))


@pytest.mark.slow_except("forecast-before", "powersgd-wrapper", "pipesgd-after")
@pytest.mark.parametrize("registration", ["before", "after", "wrapper"])
@pytest.mark.parametrize("setting", SETTINGS)
def test_kept_gradients_keep_their_values(setting, registration):
    kept = []

    def keep(gradient):
        kept.append((gradient, gradient.clone()))

    SimulatedCluster(2).run(lambda ranks: train(ranks, setting, registration, keep))
    assert kept
    assert all(gradient.equal(values) for gradient, values in kept)


@pytest.mark.parametrize("registration", ["before", "wrapper"])
@pytest.mark.parametrize("setting", ["allreduce", "pipesgd"])
def test_an_edit_reaches_the_update(setting, registration):
    def clear(gradient):
        gradient.data.zero_()

    assert SimulatedCluster(2).run(lambda ranks: train(ranks, setting, registration, clear)) == [0, 0]


def test_an_edit_on_one_rank_leaves_the_replicas_identical():
    def body(ranks):
        model = torch.nn.Linear(64, 64, bias=False)
        plain = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = DistributedOptimizer(plain, model, "allreduce", communicator=ranks)

        def freeze_last_row(*_):  # No sample of the gradient has that row.
            model.weight.grad[-1].zero_()

        if ranks.rank == 1:
            optimizer.register_step_pre_hook(freeze_last_row)
        model(torch.randn(4, 64)).square().mean().backward()
        optimizer.synchronize()  # Real ranks do this in `backward()`.
        optimizer.step()
        weights = model.weight.detach().clone()
        optimizer.finish()
        return weights

    assert torch.equal(*SimulatedCluster(2).run(body))
