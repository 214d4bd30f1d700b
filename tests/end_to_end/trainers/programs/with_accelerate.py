"""Trains a classifier with Accelerate."""

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import pushreduce

pushreduce.init()
accelerator = Accelerator(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=2)
inputs = torch.randn(1024, 20, generator=torch.Generator().manual_seed(0))
targets = (inputs[:, :10].sum(dim=1) > 0).long()
loader = DataLoader(TensorDataset(inputs, targets), batch_size=32, shuffle=True)
model = nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 2)).to(accelerator.device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = distributed = pushreduce.DistributedOptimizer(optimizer, model, algorithm="streaming")
loader = optimizer.prepare(loader)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for _ in range(5):
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(nn.functional.cross_entropy(model(x), y))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 5.0)
            optimizer.step()
            optimizer.zero_grad()
with distributed.consensus(), torch.no_grad():
    right = [accelerator.gather_for_metrics(model(x).argmax(dim=1) == y) for x, y in loader]
    accelerator.save_state("checkpoint")
accelerator.print(f"{100 * torch.cat(right).float().mean():.1f} % right")
