import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import pushreduce

pushreduce.init()
rank, size = dist.get_rank(), dist.get_world_size()
inputs = torch.randn(1024, 20, generator=torch.Generator().manual_seed(0))
targets = (inputs[:, :10].sum(dim=1) > 0).long()
data = TensorDataset(inputs, targets)
sampler = DistributedSampler(data, size, rank)
loader = DataLoader(data, batch_size=16, sampler=sampler)
model = nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = pushreduce.DistributedOptimizer(optimizer, model, algorithm="lasgd")
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5)
for epoch in range(5):
    sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()
    scheduler.step()
with optimizer.consensus():
    accuracy = (model(inputs).argmax(dim=1) == targets).float().mean().item()
if rank == 0:
    print(f"{100 * accuracy:.1f} % right")
