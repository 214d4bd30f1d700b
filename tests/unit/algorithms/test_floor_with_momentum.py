"""Trains a small classifier by SGD with momentum, under the first setting that `auto` takes on a slow link."""

import pytest
import torch
from torch import nn

import pushreduce
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.communication.simulated.communicator import SimulatedCluster

INPUTS = torch.randn(1024, 20, generator=torch.Generator().manual_seed(0))
TARGETS = (INPUTS[:, :10].sum(dim=1) > 0).long()


def final_loss(seed, *, learning_rate=0.1, num_epochs=5, **changed):
    def body(communicator):
        generator = torch.Generator().manual_seed(seed)
        model = nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 2))
        for parameter in model.parameters():
            nn.init.uniform_(parameter, -0.2, 0.2, generator=generator)
        optimizer = pushreduce.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=learning_rate, momentum=0.9),
            model,
            algorithm="localsgd",
            communicator=communicator,
            **streaming(4, 1, 4, False).settings | changed,
        )
        for _ in range(num_epochs):
            for batch in torch.randperm(1024, generator=generator).view(-1, 2, 32)[:, communicator.rank]:
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(INPUTS[batch]), TARGETS[batch]).backward()
                optimizer.step()
        optimizer.finish()
        return nn.functional.cross_entropy(model(INPUTS), TARGETS).item()

    return SimulatedCluster(2).run(body)[0]


OVERSHOOTS = pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="The floor makes the weights oscillate at this rate."
)


@pytest.mark.parametrize("changed", [{"outer_floor": 0.0}, pytest.param({}, marks=OVERSHOOTS)], ids=str)
def test_the_classifier_reaches_a_low_loss(changed):
    assert max(final_loss(seed, **changed) for seed in range(3)) < 0.1
