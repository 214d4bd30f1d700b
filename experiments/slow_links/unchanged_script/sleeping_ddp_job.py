"""A script for torchrun, in which a sleep stands for a GPU.

Its arguments are the seconds of a step and the number of steps. NUM_CALLS in the environment adds so many small
collective calls to each step, as SyncBatchNorm makes.
"""

import os
import sys
import time

import torch
from torch import distributed, nn

from experiments.harness import peers


def main() -> None:
    step_seconds = float(sys.argv[1])
    num_steps = int(sys.argv[2])
    distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 512), nn.GELU(), nn.Linear(512, 512), nn.GELU(), nn.Linear(512, 16))
    torch.manual_seed(distributed.get_rank())
    optimizer = torch.optim.AdamW(model.parameters())
    with peers.ddp(model, hook="") as net:
        for _ in range(num_steps):
            inputs = torch.randn(8, 16)
            for _ in range(int(os.environ.get("NUM_CALLS", 0))):
                distributed.all_reduce(torch.ones(64))
            time.sleep(step_seconds)
            (net(inputs) - inputs.tanh()).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
