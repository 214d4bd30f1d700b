"""Times a step that leaves the model unchanged, because a run stores its settings before it takes a real one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from statistics import fmean

import torch
from torch import nn

from pushreduce.algorithms.auto.memory import MemoryWatch
from pushreduce.algorithms.worker.sharding import is_sharded
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.devices.gpus import synchronise

_LONG_PASS_SECONDS = 1.0


def time_trial_step(
    communicator: Communicator,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    passes: Iterator[Callable[[], None]],
    passes_per_step: float = 1,
    memory: MemoryWatch | None = None,
) -> list[float]:
    """Returns each rank's step time. It is collective, and leaves the optimizer with a rate of 0.

    Args:
        passes: yields functions that each run one forward and backward pass on a batch that is already loaded.
        memory: a watch to which the passes are reported.
    """
    device = next(model.parameters()).device

    def seconds_of(action: Callable[[], object]) -> float:
        start = communicator.clock.now()
        action()
        synchronise(device)
        return communicator.clock.now() - start

    def time_pass(*, is_warm_up: bool) -> float:
        if memory is not None and not is_warm_up:
            memory.begin_passes()
        seconds = seconds_of(next(passes))
        if memory is not None:
            memory.end_passes(held=0.0)
        return seconds

    def time_update() -> float:
        optimizer.zero_grad(set_to_none=False)  # Even a learning rate of 0 would pass on an overflow.
        return seconds_of(optimizer.step)

    def time_step() -> float:
        is_long = time_pass(is_warm_up=True) > _LONG_PASS_SECONDS
        time_update()  # The first update only warms up too.
        model.zero_grad()
        # A short pass is noisy, and only two show how a GPU's peaks vary. Shards need equally many on all ranks.
        num_passes = 1 if is_long and device.type == "cpu" and not is_sharded(model) else 2
        pass_seconds = fmean([time_pass(is_warm_up=False) for _ in range(num_passes)])
        return passes_per_step * pass_seconds + time_update()

    for group in optimizer.param_groups:
        group["lr"] = 0.0
    model.train()
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
    seconds_by_rank = agree(communicator, time_step)
    for buffer, before in buffers:
        buffer.copy_(before)
    model.zero_grad()
    optimizer.state.clear()
    return seconds_by_rank
