"""A plain loop with `DividedStep.epochs`. The tests hold it after a step by a file.

With the argument `same-rows`, all hosts have the same gradient. With `forecast`, the optimizer forecasts the mean.
"""

import sys
import time
from contextlib import nullcontext
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import pushreduce

NUM_EPOCHS = 3

torch.manual_seed(1)
inputs = torch.randn(1, 8).expand(50, 8) if "same-rows" in sys.argv else torch.randn(50, 8)
loader = DataLoader(TensorDataset(inputs, inputs[:, :3].argmax(1)), 8, shuffle=True)  # An epoch has 7 steps.
model = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 3))
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)
if "forecast" in sys.argv:
    pushreduce.init()
    optimizer = pushreduce.DistributedOptimizer(optimizer, model, "pipesgd", forecast=True)
    step = pushreduce.DividedStep(model, optimizer)
else:
    step = pushreduce.DividedStep(model, optimizer, compression="none")
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, NUM_EPOCHS * len(loader))
totals = {"steps": 0, "loss": 0.0, "loss_by_epoch": []}

for _, batches in step.epochs(loader, NUM_EPOCHS, keep=[scheduler, totals]):
    totals["loss"] = 0.0
    for batch in batches:
        optimizer.zero_grad()
        loss = step.backward(batch, lambda rows: nn.functional.cross_entropy(model(rows[0]), rows[1]))
        optimizer.step()
        scheduler.step()
        totals["steps"] += 1
        totals["loss"] += loss.item()
        print(f"step {totals['steps']} done", flush=True)
        while Path(f"hold{totals['steps']}").exists():
            time.sleep(0.05)
    totals["loss_by_epoch"].append(totals["loss"])

with optimizer.consensus() if "forecast" in sys.argv else nullcontext():
    torch.save({"weights": model.state_dict(), "totals": totals}, "result.pt")
