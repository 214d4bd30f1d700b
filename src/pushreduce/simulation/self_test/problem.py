"""A small regression problem on which a device and the float64 oracle must agree up to rounding.

The model is smooth. With ReLU or max-pooling, a rounding error could move an activation across a kink, and correct runs
would drift apart. It also has no convolution or embedding, whose GPU kernels may sum in an arbitrary order. Its two
weight matrices are large enough for low-rank compression and half-precision messages to apply.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import nn

from pushreduce.workloads.batches import Batch

_NUM_INPUTS, _NUM_HIDDEN, _NUM_OUTPUTS = 24, 32, 16
_BATCH_SIZE = 16


class Regression:
    """One rank's part of the problem. Ranks differ in their targets and batch sizes, so a wrong average shows.

    All random numbers are drawn on the CPU in float32, so they are the same for every device and dtype.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank

    def build_model(self) -> nn.Module:
        model = nn.Sequential(
            nn.Linear(_NUM_INPUTS, _NUM_HIDDEN), nn.Tanh(), nn.Linear(_NUM_HIDDEN, _NUM_OUTPUTS)
        )
        generator = torch.Generator().manual_seed(0)
        for parameter in model.parameters():
            nn.init.uniform_(parameter, -0.2, 0.2, generator=generator)
        return model

    def train_batches(self) -> Iterator[Batch]:
        generator = torch.Generator().manual_seed(1 + self._rank)
        offsets = torch.rand(_NUM_OUTPUTS, generator=generator) - 0.5
        while True:
            inputs = torch.rand(_BATCH_SIZE + self._rank % 3, _NUM_INPUTS, generator=generator) * 4 - 2
            yield Batch(inputs, inputs[:, :_NUM_OUTPUTS] + offsets)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        loss: torch.Tensor = (model(batch.inputs) - batch.targets).square().mean()
        return loss
