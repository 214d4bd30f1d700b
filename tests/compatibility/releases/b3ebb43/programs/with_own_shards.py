"""Trains a classifier in a loop that was written for DDP, where each rank has its own shard."""

import os

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import pushreduce

EPOCHS = 10

pushreduce.init()
device = f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)

pixels, digits = load_digits(return_X_y=True)
inputs, targets = torch.tensor(pixels / 16).float().to(device), torch.tensor(digits).to(device)
data = TensorDataset(inputs[256:], targets[256:])  # The first 256 images are held out.
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler)

model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = pushreduce.DistributedOptimizer(optimizer, model, algorithm="auto")
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()
    scheduler.step()

with optimizer.consensus(), torch.no_grad():  # In this block, all ranks hold the mean of their models.
    accuracy = (model(inputs[:256]).argmax(dim=1) == targets[:256]).float().mean().item()
    if dist.get_rank() == 0:
        os.makedirs("runs/own_shards", exist_ok=True)
        torch.save(model.state_dict(), "runs/own_shards/model.pt")
        print(f"The accuracy on held-out images is {accuracy:.1%}.")
