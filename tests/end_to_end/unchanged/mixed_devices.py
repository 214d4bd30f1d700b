"""Trains with a fake GPU on rank 0 and a CPU on rank 1, and compares the result with one machine's."""

import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import pushreduce
from pushreduce.communication.simulated.communicator import SimulatedCluster

sys.path.append(str(Path(__file__).parents[2] / "unit" / "support"))
from fake_device import CUDA, run_on_fake_gpus


def train(device, **settings):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 63), torch.nn.Linear(63, 64)).to(device)
    first = model[0].weight.detach().cpu().clone()
    loader = DataLoader(torch.randn(96, 64), 8)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if settings:
        optimizer = pushreduce.DistributedOptimizer(optimizer, model, divide_batches=True, **settings)
        sampler = pushreduce.DividedBatchSampler(loader.dataset, 8, optimizer, shuffle=False)
        loader = DataLoader(loader.dataset, batch_sampler=sampler)
    for inputs in loader:
        optimizer.zero_grad()
        model(inputs.to(device)).square().mean().backward()
        optimizer.step(**{"num_samples": len(inputs)} if settings else {})
    if not settings:
        return model[0].weight.detach() - first
    with optimizer.consensus():
        change = model[0].weight.detach().cpu() - first
    optimizer.close()
    return change


def changes_on(device):
    return [
        train(device, algorithm="allreduce"),
        train(device, algorithm="auto"),
        train(device, algorithm="pipesgd", forecast=True, compression="3bit:hadamard"),
        train(device, algorithm="allreduce", compression="4bit:hadamard"),
        train(
            device,
            algorithm="localsgd",
            outer="scaled",
            local_steps=3,
            num_fragments=3,
            staleness=1,
            compression="4bit",
        ),
        train(device, algorithm="lasgd"),
    ]


pushreduce.init()
if pushreduce.rank() == 0:
    (changes,) = run_on_fake_gpus(SimulatedCluster(1), lambda *_: changes_on(CUDA))
else:
    changes = changes_on("cpu")
alone = train("cpu")
for change, limit in zip(changes, (1e-4, 0.5, 0.2, 0.2, 0.5, 0.5), strict=True):
    assert change.dist(alone) < limit * alone.norm()
