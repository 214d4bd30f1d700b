"""An `nn.SyncBatchNorm` for the cases that torch does not support: on CPUs, and without a process group."""

from __future__ import annotations

from functools import partial
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn

from pushreduce import patches, torch_private
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.optimizer.collectives import tensors
from pushreduce.optimizer.collectives.differentiable import differentiable_call

_coordinators: WeakKeyDictionary[nn.Module, Coordinator] = WeakKeyDictionary()


def _sum_over_ranks(own: torch.Tensor, coordinator: Coordinator) -> torch.Tensor:
    return differentiable_call(
        partial(tensors.reduce, coordinator, "SyncBatchNorm's forward pass", operation="sum"),
        own,
        backward=partial(tensors.reduce, coordinator, "SyncBatchNorm's backward pass", operation="sum"),
    )


class SyncBatchNorm(nn.SyncBatchNorm):
    """Normalises by the statistics of all ranks' batches while it trains."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:  # noqa: A002  # torch's name
        coordinator = _coordinators.get(self)
        if not self.training:
            return super().forward(input)
        if coordinator is None:  # The layer is in a copy of the model, which only this rank uses.
            return torch_private.BatchNorm.forward(self, input)
        self._check_input_dim(input)
        others = [0, *range(2, input.dim())]
        wide = input.double()  # The variance is a difference of nearly equal numbers.
        count = wide.new_full((self.num_features,), input.numel() // self.num_features)
        own = torch.stack([count, wide.sum(others), wide.square().sum(others)])
        count, total, squares = _sum_over_ranks(own, coordinator)
        mean = total / count
        variance = (squares / count - mean.square()).clamp(min=0.0)
        self._update_running_statistics(mean, variance * count / (count - 1).clamp(min=1.0))
        shape = [-1, *[1] * (input.dim() - 2)]
        output = (wide - mean.view(shape)) * torch.rsqrt(variance + self.eps).view(shape)
        if self.weight is not None:
            output = output * self.weight.view(shape)
        if self.bias is not None:
            output = output + self.bias.view(shape)
        return output.to(input.dtype)

    @torch.no_grad()
    def _update_running_statistics(self, mean: torch.Tensor, variance: torch.Tensor) -> None:
        if self.running_mean is None or self.running_var is None or self.num_batches_tracked is None:
            return
        self.num_batches_tracked.add_(1)
        weight = 1.0 / int(self.num_batches_tracked) if self.momentum is None else self.momentum
        self.running_mean.lerp_(mean.to(self.running_mean.dtype), weight)
        self.running_var.lerp_(variance.to(self.running_var.dtype), weight)


def synchronise_batchnorm(model: nn.Module, coordinator: Coordinator, device: torch.device) -> bool:
    """Makes the model's `nn.SyncBatchNorm` layers work. Returns whether it has any."""
    layers = [module for module in model.modules() if isinstance(module, nn.SyncBatchNorm)]
    if device.type == "cpu" or not dist.is_initialized():
        for layer in layers:
            if type(layer) is nn.SyncBatchNorm:
                layer.__class__ = SyncBatchNorm
            _coordinators[layer] = coordinator
        patches.at_undo(_restore_layers)
    return bool(layers)


def _restore_layers() -> None:
    for layer in list(_coordinators):
        if type(layer) is SyncBatchNorm:
            layer.__class__ = nn.SyncBatchNorm  # type: ignore[assignment]
    _coordinators.clear()
