"""Trains a classifier of handwritten digits in a plain PyTorch loop, with local steps for a very slow link.

examples/README.md shows how to start it on several hosts.
"""

import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import pushreduce

EPOCHS = 10

pushreduce.init()
device = f"cuda:{os.getenv('LOCAL_RANK', '0')}" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)

pixels, digits = load_digits(return_X_y=True)
inputs, targets = torch.tensor(pixels / 16).float().to(device), torch.tensor(digits).to(device)
data = TensorDataset(inputs[256:], targets[256:])  # The first 256 images are held out.
loader = DataLoader(data, batch_size=32, shuffle=True)

model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
optimizer = pushreduce.DistributedOptimizer(optimizer, model, "streaming")
loader, scheduler = optimizer.prepare(loader, scheduler)

for _ in range(EPOCHS):
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()
        scheduler.step()

with optimizer.consensus(), torch.no_grad():  # In this block, all ranks hold the same model.
    accuracy = (model(inputs[:256]).argmax(dim=1) == targets[:256]).float().mean().item()
    os.makedirs("runs/local_steps", exist_ok=True)
    torch.save(model.state_dict(), "runs/local_steps/model.pt")
    print(f"The accuracy on held-out images is {accuracy:.1%}.")
