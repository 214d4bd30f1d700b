"""Gives each rank the BatchNorm statistics that it would have under DDP.

DDP copies rank 0's buffers before a forward pass. After a step, a rank thus holds rank 0's history and its own last
batch, which matters to a script that averages the statistics itself, as timm's does. A copy at that point would make
every step wait. The statistics are linear in their earlier values, so those travel with the gradients instead, and each
rank then exchanges its own history for that of rank 0. Its latest statistics travel along, for an evaluation.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle


class RunningStatistics:
    """One rank's side of the exchange. The statistics of rank 0 never change."""

    def __init__(self, model: nn.Module, communicator: Communicator, name: str) -> None:
        self._communicator = communicator
        self._name = name
        local = rank_local_tensors(model)
        self._layers: list[Any] = [
            module
            for module in model.modules()
            if isinstance(module, torch_private.BatchNorm)
            and not isinstance(module, nn.SyncBatchNorm)
            and module.running_mean is not None
            and module.num_batches_tracked is not None
            and local.isdisjoint(module.buffers())
        ]
        self._handle: Handle | None = None
        self._versions: list[int] = []
        self._latest_of_rank_0: torch.Tensor | None = None
        self._layout = self._layout_of(self._tensors())
        if len({tensor.device for tensor in self._tensors()}) != 1:
            self._layers = []
            return
        self._momenta: list[float | None] = []
        self._remember(self._tensors())
        widths = torch.tensor([2 * layer.running_mean.numel() for layer in self._layers], device="cpu")
        self._layer_of = torch.repeat_interleave(widths).to(self._before.device)
        self._read_momenta()

    @property
    def has_layers(self) -> bool:
        """Whether the model has any statistics to exchange."""
        return bool(self._layers)

    def leave(self, local: set[torch.Tensor]) -> None:
        """Ends the exchange if the model has since declared some of the statistics rank-local."""
        if not local.isdisjoint(self._tensors()):
            self._layers = []

    def send(self) -> None:
        """Starts to send the statistics with which rank 0 began this step, and its latest. All ranks must call it."""
        if self._layers:
            self.receive()
            share = self._before.new_zeros(2 * len(self._before))
            tensors = self._tensors()
            if self._communicator.rank == 0:
                latest = torch.cat(tensors) if self._layout_of(tensors) == self._layout else self._before
                share = torch.cat([self._before, latest.detach()]) * self._communicator.size
            self._handle = self._communicator.average_async(share, self._name)

    def receive(self) -> torch.Tensor | None:
        """Completes the message in flight, if there is one, and returns it."""
        handle = self._handle
        self._handle = None
        return None if handle is None else handle.wait()

    @torch.no_grad()
    def end_step(self) -> None:
        """Corrects the statistics, unless the script has written to them since the last step."""
        self._latest_of_rank_0 = None
        if (message := self.receive()) is None:
            self._versions = []
            return
        tensors = self._tensors()
        if self._layout_of(tensors) != self._layout:
            return
        of_rank_0, self._latest_of_rank_0 = message.chunk(2)
        before = self._before
        counts = self._counts
        versions = self._versions
        self._remember(tensors)
        if self._communicator.rank == 0 or versions != self._versions:
            return
        self._read_momenta()
        remaining = torch.where(
            self._decays < 0, counts / self._counts, self._decays ** (self._counts - counts)
        )
        remaining = torch.where(self._counts > counts, remaining, 0.0)
        self._before += remaining[self._layer_of] * (of_rank_0 - before)
        self._write(tensors)

    @torch.no_grad()
    def take_latest_of_rank_0(self) -> None:
        """Takes the statistics that rank 0 had in the last step, unless any have changed since. It sends nothing."""
        latest = self._latest_of_rank_0
        self._latest_of_rank_0 = None
        if latest is None or self._communicator.rank == 0:
            return
        tensors = self._tensors()
        if self._layout_of(tensors) == self._layout and torch.equal(
            torch.cat(tensors), self._before.to(tensors[0])
        ):
            self._before.copy_(latest)
            self._write(tensors)

    def _write(self, tensors: list[torch.Tensor]) -> None:
        parts = self._before.split([tensor.numel() for tensor in tensors])
        torch_private.foreach_copy_([tensor.data for tensor in tensors], list(parts))

    def _tensors(self) -> list[torch.Tensor]:
        found = (
            torch_private.buffer_of(layer, name)
            for layer in self._layers
            for name in ("running_mean", "running_var")
        )
        return [buffer for buffer in found if buffer is not None]

    @staticmethod
    def _layout_of(tensors: list[torch.Tensor]) -> list[object]:
        return [(tensor.shape, tensor.device) for tensor in tensors]

    def _remember(self, tensors: list[torch.Tensor]) -> None:
        values = torch.cat(tensors)
        self._before: torch.Tensor = values.to(torch.promote_types(values.dtype, torch.float32))
        self._counts: torch.Tensor = torch.stack([layer.num_batches_tracked for layer in self._layers])
        # BatchNorm's own updates leave the version counters as they are.
        self._versions = [torch_private.version_of(tensor) for tensor in tensors]

    def _read_momenta(self) -> None:
        """Stores the share of the history that a batch leaves in each layer, or -1 for a cumulative average."""
        if (momenta := [layer.momentum for layer in self._layers]) != self._momenta:
            decays = [-1.0 if momentum is None else 1.0 - momentum for momentum in momenta]
            self._momenta = momenta
            self._decays = torch.tensor(decays, dtype=self._before.dtype, device=self._before.device)
