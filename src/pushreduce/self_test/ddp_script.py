"""A script for torchrun that makes no call to pushreduce. Without a launcher, it trains on the whole batch alone."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import default_collate

from pushreduce.self_test.script_model import (
    ADAM_EPSILON,
    BATCH_SIZE,
    LEARNING_RATE,
    NUM_STEPS,
    OUTPUT_VARIABLE,
    Model,
    rows,
)


def main(device_type: str, folder: Path) -> None:
    """Trains, and saves the weights of the middle and the end in `folder`."""
    model = Model().to(device_type)
    wrapper: torch.nn.Module = model
    rank, size = 0, 1
    if "RANK" in os.environ:
        dist.init_process_group("nccl" if device_type == "cuda" else "gloo")
        rank, size = dist.get_rank(), dist.get_world_size()
        wrapper = DistributedDataParallel(model, device_ids=[0] if device_type == "cuda" else None)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, eps=ADAM_EPSILON, fused=True)
    # The last step has a learning rate of 0, so that the ranks' forecasts of it do not differ.
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=NUM_STEPS - 1)
    data = rows()
    for step in range(NUM_STEPS):
        own_rows = data[step * BATCH_SIZE + rank : (step + 1) * BATCH_SIZE : size]
        batch = {name: values.to(device_type) for name, values in default_collate(own_rows).items()}
        with torch.autocast(device_type, torch.bfloat16):
            loss = wrapper(**batch)["loss"]
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if step == NUM_STEPS // 2:
            model.save_weights(folder / "middle.pt")
    model.save_weights(folder / "end.pt")
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], Path(os.environ[OUTPUT_VARIABLE]))
