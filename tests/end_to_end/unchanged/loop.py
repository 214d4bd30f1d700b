"""A plain loop. With the argument `divided`, it has the lines of pushreduce."""

import sys

import torch
from torch.utils.data import DataLoader

torch.manual_seed(1)
model = torch.nn.Linear(200, 500)
loader = DataLoader(torch.randn(40, 200), 8, shuffle=True)
optimizer = torch.optim.SGD(model.parameters(), 0.5)


def loss_of(inputs):
    return model(inputs).square().mean()


if "divided" in sys.argv:
    import pushreduce

    step = pushreduce.DividedStep(model, optimizer, compression="none")
for inputs in loader:
    optimizer.zero_grad()
    if "divided" in sys.argv:
        step.backward(inputs, loss_of)
    else:
        loss_of(inputs).backward()
    optimizer.step()
torch.save(model.state_dict(), "model.pt")
