"""Where the ranks do not take one machine's steps together, `streaming` still does not raise the rate."""

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce import DistributedOptimizer
from pushreduce.algorithms.worker.membership import host
from pushreduce.communication.simulated.communicator import SimulatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.parametrize(("num_hosts", "rate"), [(2, 2e-4), (4, 1e-6)])]
INPUTS = torch.randn(16 * 120, 16, generator=torch.Generator().manual_seed(0))


def distance_moved(rate, ranks=None, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 128), nn.GELU(), nn.Linear(128, 16))
    first = parameters_to_vector(model.parameters()).detach()
    optimizer, loader = torch.optim.AdamW(model.parameters(), rate), DataLoader(INPUTS, 16)
    if ranks is not None:
        optimizer = DistributedOptimizer(optimizer, model, "streaming", communicator=ranks, **options)
        own = DataLoader(INPUTS[ranks.rank :: ranks.size], 16 // ranks.size)
        loader = optimizer.prepare(loader, epochs=1) if options else own
    for inputs in loader:
        if ranks is not None:
            ranks.clock.sleep(len(inputs) / 16)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), inputs.tanh()).backward()
        optimizer.step()
    if ranks is not None:
        assert optimizer.name == "localsgd"
        optimizer.finish()
        optimizer.close()
    return float(parameters_to_vector(model.parameters()).detach().dist(first))


def test_ranks_with_their_own_batches_move_as_far_as_ddp(num_hosts, rate):
    cluster = SimulatedCluster(num_hosts, ranks_per_host=1, average_seconds=lambda size, _: size / 2000)
    moved = cluster.run(lambda ranks: distance_moved(rate, ranks))[0]
    assert 0.8 < moved / distance_moved(rate) < 1.3


def test_hosts_that_join_move_as_far_as_one_machine(num_hosts, rate, monkeypatch):
    labels = list("abcd"[:num_hosts])
    world = SimulatedHosts(labels, labels)
    monkeypatch.setattr(host, "connect", lambda _: world.hosts[world.scheduler.running_rank()])
    moved = world.run(lambda ranks, _: distance_moved(rate, ranks, join=labels))[0]
    assert 0.8 < moved / distance_moved(rate) < 1.3
