"""Trains small models by SGD with momentum, under the settings that `streaming` has for the whitened outer step."""

from functools import partial
from statistics import median

import pytest
import torch
from torch import nn

import pushreduce
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.auto.joining_choice import first_choice
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster

INPUTS = torch.randn(1024, 20, generator=torch.Generator().manual_seed(0))
SUMS = INPUTS[:, :10].sum(dim=1)
LOSSES = {
    "classifier": lambda outputs, rows: nn.functional.cross_entropy(outputs, (SUMS[rows] > 0).long()),
    "regression": lambda outputs, rows: nn.functional.mse_loss(outputs[:, 0], SUMS[rows] / 3),
}


def final_loss(task, seed, communicator=None, **sgd):
    """Without a communicator, one machine takes the batches of both ranks, as DDP would."""
    generator, loss = torch.Generator().manual_seed(seed), LOSSES[task]
    model = nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 2))
    for parameter in model.parameters():
        nn.init.uniform_(parameter, -0.2, 0.2, generator=generator)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9, **sgd)
    if communicator:
        chosen = (
            Chooser(communicator, model, optimizer, outer="whitened")
            .choose("streaming", [0.5, 0.5])
            .candidate
        )
        assert chosen.period == 4
        optimizer = pushreduce.DistributedOptimizer(
            optimizer, model, algorithm=chosen.algorithm, communicator=communicator, **chosen.settings
        )
    for _ in range(5):
        for batch in torch.randperm(1024, generator=generator).view(-1, 2, 32):
            rows = batch[communicator.rank] if communicator else batch.flatten()
            optimizer.zero_grad()
            loss(model(INPUTS[rows]), rows).backward()
            optimizer.step()
    if communicator:
        optimizer.finish()
    return loss(model(INPUTS), slice(None)).item()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "lr", "nesterov"),
    [
        ("classifier", 0.1, False),
        ("classifier", 0.01, False),
        ("regression", 0.01, False),
        ("regression", 0.01, True),
    ],
)
def test_the_loss_is_close_to_that_of_ddp(task, lr, nesterov):
    """With a floor of 2, heavy-ball momentum ends at over three times DDP's loss in the first and the third case."""

    def ratio(seed):
        cluster = simulated_cluster(ClusterModel(2, 1e4, latency_seconds=1e-3, step_seconds=0.5))
        loss = partial(final_loss, task, seed, lr=lr, nesterov=nesterov)
        return cluster.run(loss)[0] / loss()

    assert median(map(ratio, range(3))) < 1.5


@pytest.mark.parametrize(
    ("kind", "settings", "floor"),
    [
        (torch.optim.SGD, {"momentum": 0.9}, 0.25),
        (torch.optim.SGD, {"momentum": 0.9, "nesterov": True}, 2.0),
        (torch.optim.SGD, {"momentum": 0.95, "nesterov": True}, 0.25),
        (torch.optim.SGD, {}, 2.0),
        (torch.optim.Muon, {}, 2.0),
        (torch.optim.AdamW, {}, 2.0),
    ],
)
def test_hosts_that_join_get_the_floor_for_their_optimizer(kind, settings, floor):
    optimizer = kind(nn.Linear(2, 2, bias=False).parameters(), **settings)
    assert first_choice(optimizer, "whitened").candidate.settings["outer_floor"] == floor
