"""Pools the model's buffers for the consensus model. During training, the buffers stay local to each worker.

BatchNorm's running statistics are averaged over the workers. The variance of the workers' means is added to the running
variance, because the variance of a mixture is the mean variance plus the variance of the means. Other floating-point
buffers are averaged. Each rank keeps its own integer buffers (`num_batches_tracked`) and non-persistent buffers. The
model can recompute the latter, and their size may differ: a table may have grown with the longest text on that rank.
"""

from __future__ import annotations

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.communication.interface.communicator import Communicator


@torch.no_grad()
def average_buffers(model: nn.Module, communicator: Communicator) -> None:
    """Replaces the model's persistent floating-point buffers by the pooled ones, in place. It is collective."""
    saved = model.state_dict()
    buffers = {
        name: buffer for name, buffer in model.named_buffers() if buffer.is_floating_point() and name in saved
    }
    if not buffers:
        return
    own_means = [buffers[name] for name in _running_mean_names(model)]
    squares = [mean.double().square() for mean in own_means]
    # The message uses float64, because a variance is a difference of nearly equal numbers.
    payload = torch.cat([t.double().reshape(-1) for t in [*buffers.values(), *squares]])
    pooled = communicator.average(payload, "consensus.buffers")
    parts = list(pooled.split([t.numel() for t in [*buffers.values(), *squares]]))
    for buffer, part in zip(buffers.values(), parts, strict=False):
        buffer.copy_(part.view_as(buffer))
    mean_of = dict(zip(buffers, parts, strict=False))
    for name, square in zip(_running_mean_names(model), parts[len(buffers) :], strict=True):
        spread = (square - mean_of[name].square()).clamp_(min=0.0)
        variance = buffers[name.removesuffix("running_mean") + "running_var"]
        variance.add_(spread.view_as(variance))


def _running_mean_names(model: nn.Module) -> list[str]:
    return [
        f"{name}.running_mean".removeprefix(".")
        for name, module in model.named_modules()
        if isinstance(module, torch_private.BatchNorm) and module.running_mean is not None
    ]
