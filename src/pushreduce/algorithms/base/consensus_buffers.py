"""Pools the model's buffers for the consensus model. During training, the buffers stay local to each worker.

Running statistics are averaged over the workers. The variance of the workers' means is added to BatchNorm's running
variance, because the variance of a mixture is the mean variance plus the variance of the means. Other buffers come from
rank 0, as under DDP, because the mean of masks, queues or codebooks is not a valid one.
"""

from __future__ import annotations

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.differing import differing
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator

_IDLE_WEIGHT = 0.01


@torch.no_grad()
def average_buffers(model: nn.Module, communicator: Communicator, weight: float = 1.0) -> None:
    """Replaces the model's persistent buffers by the pooled ones, in place. It is collective.

    Each rank keeps its own `num_batches_tracked`, which does not affect the model's output.

    Args:
        weight: the weight of this rank's statistics. The mean of all ranks' weights must be 1.
    """
    buffers = SharedBuffers(model)
    if buffers.others:
        different = differing(communicator, buffers.others, model.state_dict())
        _copy_from_busy_rank(communicator, list(different.values()), weight)
    if buffers.statistics:
        buffers.take_statistics(communicator.average(buffers.message(weight), "consensus.buffers"))


class SharedBuffers:
    """A model's persistent buffers that are not rank-local, and the message that pools its running statistics."""

    def __init__(self, model: nn.Module) -> None:
        saved = model.state_dict()
        local = rank_local_tensors(model)
        shared = {
            name: buffer
            for name, buffer in model.named_buffers()
            if name in saved and buffer not in local and not name.endswith("num_batches_tracked")
        }
        self.statistics = {name: buffer for name, buffer in shared.items() if is_statistic(name, buffer)}
        self.others = {name: buffer for name, buffer in shared.items() if name not in self.statistics}
        self._mean_names = [
            name
            for name in _running_mean_names(model)
            if {name, name.removesuffix("mean") + "var"} <= self.statistics.keys()
        ]

    def message(self, weight: float) -> torch.Tensor:
        """Returns the vector whose mean over the ranks `take_statistics` needs. There must be `statistics`."""
        # It uses float64, because a variance is a difference of nearly equal numbers.
        squares = [self.statistics[name].double().square() for name in self._mean_names]
        return torch.cat([t.double().reshape(-1) for t in [*self.statistics.values(), *squares]]).mul_(weight)

    def take_statistics(self, pooled: torch.Tensor) -> None:
        """Replaces the running statistics by those of all ranks together."""
        buffers = self.statistics
        lengths = [buffers[name].numel() for name in [*buffers, *self._mean_names]]
        parts = pooled.split(lengths)
        for buffer, part in zip(buffers.values(), parts, strict=False):
            buffer.copy_(part.view_as(buffer))
        mean_of = dict(zip(buffers, parts, strict=False))
        for name, square in zip(self._mean_names, parts[len(buffers) :], strict=True):
            spread = (square - mean_of[name].square()).clamp_(min=0.0)
            variance = buffers[name.removesuffix("running_mean") + "running_var"]
            variance.add_(spread.view_as(variance))


def is_statistic(name: str, buffer: torch.Tensor) -> bool:
    """Returns whether a buffer holds running statistics. Other libraries' layers use torch's names for them."""
    return buffer.is_floating_point() and name.rpartition(".")[2] in ("running_mean", "running_var")


def _running_mean_names(model: nn.Module) -> list[str]:
    return [
        f"{name}.running_mean".removeprefix(".")
        for name, module in model.named_modules()
        if isinstance(module, torch_private.BatchNorm) and module.running_mean is not None
    ]


def _copy_from_busy_rank(communicator: Communicator, buffers: list[torch.Tensor], weight: float) -> None:
    """Gives all ranks the buffers of one rank that has trained recently. It is collective.

    That is rank 0, unless it has had no part of the recent batches, so that its buffers are outdated. Then it is the
    rank with the largest `weight`.
    """
    weights = communicator.allgather(weight) if buffers else [1.0]
    if weights[0] >= _IDLE_WEIGHT:
        broadcast_tensors(communicator, buffers, "consensus.others")
        return
    source = weights.index(max(weights))
    own = [buffer.cpu() for buffer in buffers] if communicator.rank == source else None
    for buffer, values in zip(buffers, communicator.allgather(own)[source] or (), strict=True):
        buffer.copy_(values)
