"""Tries the jobs of a JSON file in turn, and prints whether each has trained or was refused."""

import json
import sys
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import pushreduce

pushreduce.init(worker="host")
IS_PREPARED = sys.argv[2] == "prepare"
INPUTS = torch.randn(512, 16, generator=torch.Generator().manual_seed(0))


def loss_of(model, rows):
    return nn.functional.mse_loss(model(INPUTS[rows]), INPUTS[rows, :4] + 1)


def train(is_sharded, options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
    before = loss_of(model, slice(None)).item()
    if is_sharded:
        fully_shard(model, mesh=pushreduce.host_mesh("cpu"))
    try:
        optimizer = pushreduce.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), 0.2), model, **options
        )
    except ValueError:
        return "refused"
    if IS_PREPARED:
        batches = optimizer.prepare(DataLoader(range(len(INPUTS)), 24, shuffle=True), epochs=4)
    else:
        batches = pushreduce.SharedBatchSampler(INPUTS, 16, optimizer, epochs=4)
    for _ in range(4):
        for rows in batches:
            optimizer.zero_grad()
            loss_of(model, rows).backward()
            optimizer.step(num_samples=None if IS_PREPARED else len(rows))
    with optimizer.consensus(), torch.no_grad():
        after = loss_of(model, slice(None)).item()
    samples = optimizer.global_samples
    optimizer.close()
    return (
        "trained" if after < before / 4 and samples == 4 * len(INPUTS) else f"{after=} {before=} {samples=}"
    )


for title, job in json.loads(Path(sys.argv[1]).read_text()).items():
    result = train(job.pop("is_sharded", False), job)
    if pushreduce.rank() == 0:
        print(f"result of {title}: {result}", flush=True)
