import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.communication.runtime.connection import connect

communicator = connect()
inputs = torch.randn(4096, 20, generator=torch.Generator().manual_seed(0))
targets = (inputs[:, :10].sum(dim=1) > 0).long()
own = slice(communicator.rank, None, communicator.size)  # this rank's share of the data
loader = DataLoader(TensorDataset(inputs[own], targets[own]), batch_size=32, shuffle=True)

model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
algorithm = LASGD(model, optimizer, communicator, LASGDSettings())
# The constructor has copied rank 0's model to all ranks.
for _ in range(5):
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        algorithm.step(num_samples=len(x))
with algorithm.consensus():  # the model is the mean of all workers' models in this block
    accuracy = (model(inputs).argmax(dim=1) == targets).float().mean().item()
if communicator.rank == 0:
    print(f"consensus of {communicator.size} workers: {100 * accuracy:.1f} % accuracy")
