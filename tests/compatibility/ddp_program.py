"""A program for torchrun, which does not know pushreduce. It waits before training while a file `hold` exists.

`record_release.py` stores it with each release, and the tests run that copy. Each rank saves what it has seen.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")

dist.init_process_group("gloo")
rank = dist.get_rank()
print("ready to train", flush=True)
while Path("hold").exists():
    time.sleep(0.05)

torch.manual_seed(0)
inputs = torch.randn(64, 8)
rows = TensorDataset(inputs, inputs[:, :3].argmax(1))
sampler = DistributedSampler(rows)
torch.manual_seed(rank)  # The wrapper must give all ranks the weights of the first.
model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3))
wrapper = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(wrapper.parameters(), lr=0.003, eps=1e-4)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for points, labels in DataLoader(rows, batch_size=4, sampler=sampler):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(wrapper(points), labels)
        loss.backward()
        nn.utils.clip_grad_norm_(wrapper.parameters(), 0.5)
        optimizer.step()

summed_loss = loss.detach()
dist.all_reduce(summed_loss)
ranks = [None] * dist.get_world_size()
dist.all_gather_object(ranks, rank)
seen = {
    "weights": model.state_dict(),
    "summed_loss": summed_loss,
    "ranks": ranks,
    "variables": {name: int(os.environ[name]) for name in VARIABLES},
}
torch.save(seen, f"rank{rank}.pt")
dist.barrier()
dist.destroy_process_group()
