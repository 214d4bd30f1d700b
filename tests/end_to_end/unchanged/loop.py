"""A plain loop. With the argument `prepared`, it has the lines of pushreduce."""

import sys

import torch
from torch.utils.data import DataLoader

torch.manual_seed(1)
model = torch.nn.Linear(200, 500)
loader = DataLoader(torch.randn(40, 200), 8, shuffle=True)
optimizer = torch.optim.SGD(model.parameters(), 0.5)
if "prepared" in sys.argv:
    import pushreduce

    pushreduce.init()
    optimizer = pushreduce.DistributedOptimizer(optimizer, model, "allreduce")
    loader = optimizer.prepare(loader)
for inputs in loader:
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
if "prepared" in sys.argv:
    optimizer.finish()
torch.save(model.state_dict(), "model.pt")
