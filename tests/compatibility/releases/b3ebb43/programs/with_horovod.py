"""Trains a classifier in a loop that was written for Horovod."""

import torch
from torch import nn

import pushreduce as hvd

hvd.init()
inputs = torch.randn(1024, 20, generator=torch.Generator().manual_seed(0))
targets = (inputs[:, :10].sum(dim=1) > 0).long()
own_inputs, own_targets = inputs[hvd.rank() :: hvd.size()], targets[hvd.rank() :: hvd.size()]
model = nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, model, algorithm="auto")
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
for _ in range(10):
    for x, y in zip(own_inputs.split(16), own_targets.split(16), strict=True):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    with optimizer.consensus():
        loss = nn.functional.cross_entropy(model(own_inputs), own_targets).detach()
    scheduler.step(hvd.allreduce(loss))
if hvd.rank() == 0:
    print(f"rate {optimizer.param_groups[0]['lr']}, loss {loss.item():.3f}")
