"""Trains a classifier of handwritten digits in the plain PyTorch loop of one machine.

examples/README.md shows how to start it on several hosts.
"""

import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import pushreduce

EPOCHS = 10

device = f"cuda:{os.getenv('LOCAL_RANK', '0')}" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)

pixels, digits = load_digits(return_X_y=True)
inputs, targets = torch.tensor(pixels / 16).float(), torch.tensor(digits)
data = TensorDataset(inputs[256:], targets[256:])  # The first 256 images are held out.
loader = DataLoader(data, batch_size=32, shuffle=True)

model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
step = pushreduce.DividedStep(model, optimizer)


def loss_of(batch):
    images, labels = batch
    return nn.functional.cross_entropy(model(images.to(device)), labels.to(device))


for _, batches in step.epochs(loader, EPOCHS, keep=[scheduler]):
    for batch in batches:
        optimizer.zero_grad()
        step.backward(batch, loss_of)
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()
        scheduler.step()

with torch.no_grad():
    predictions = model(inputs[:256].to(device)).argmax(dim=1).cpu()
os.makedirs("runs/plain_loop", exist_ok=True)
torch.save(model.state_dict(), "runs/plain_loop/model.pt")
print(f"The accuracy on held-out images is {(predictions == targets[:256]).float().mean():.1%}.")
