"""Finds out at the start whether a job fits into a GPU's memory, and says what would help if it does not."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from pushreduce.research.training.compute.autocast import autocast
from pushreduce.research.training.settings.run import Settings
from pushreduce.workloads.interface import Workload

_STATES_PER_WEIGHT = {"sgd": 1, "muon": 1, "adam": 2, "adamw": 2}


def out_of_memory(settings: Settings, workload: Workload) -> str:
    """Returns the message for a device that is too small, with the options that would help and are not in use."""
    remedies = list(workload.ways_to_save_memory)
    batch_size = settings.optimizer.global_batch_size
    if workload.batch_size_per_rank > 1:
        keeping = "more --accumulation-steps" if batch_size is None else f"--global-batch-size {batch_size}"
        remedies.insert(0, f"a lower --batch-size-per-rank with {keeping}")
    if workload.can_shard and not settings.training.fsdp:
        remedies.append("--fsdp if the host has several GPUs")
    return (
        f"the job does not fit into the GPU's memory: use {', or '.join(remedies or ['a smaller --model'])}"
    )


@contextmanager
def explaining_lack_of_memory(settings: Settings, workload: Workload) -> Iterator[None]:
    """Turns torch's error into a ValueError, on which the ranks can agree."""
    try:
        yield
    except torch.OutOfMemoryError:
        raise ValueError(out_of_memory(settings, workload)) from None


def try_largest_batch(settings: Settings, workload: Workload, model: nn.Module) -> None:
    """Needs as much memory as the worst step, which might otherwise come hours later. It changes nothing.

    Raises:
        ValueError: The GPU's memory is too small.
    """
    if (batch := workload.largest_batch()) is None:
        return
    first = next(model.parameters())
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    with (
        explaining_lack_of_memory(settings, workload),
        torch.random.fork_rng([first.device] if first.is_cuda else []),
    ):
        num_states = _STATES_PER_WEIGHT[settings.optimizer.optimizer]
        states = [torch.zeros_like(parameter) for parameter in trained for _ in range(num_states)]
        accumulates = (
            settings.optimizer.samples_of_step(workload.batch_size_per_rank, 1) > workload.batch_size_per_rank
        )
        for _ in range(1 + accumulates):  # The second begins with gradients.
            with autocast(first.device, settings.training.autocast):
                loss = workload.loss(model.train(), batch.to(first.device, first.dtype))
            loss.backward()
        del states
        model.zero_grad()
