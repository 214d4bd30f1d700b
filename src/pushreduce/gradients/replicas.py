"""Keeps the ranks' copies of a model equal, while their plain optimizers apply the same mean gradient.

Equal gradients keep equal weights equal. This module sees to the rest: the start, the buffers that passes change, and
hardware that rounds an update differently.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.initial_model import broadcast_model
from pushreduce.algorithms.base.local_update import rate_of
from pushreduce.algorithms.base.rank_local import rank_local_tensors, shared_tensors
from pushreduce.algorithms.components.watched_buffers import WatchedBuffers
from pushreduce.algorithms.worker.optimizer_broadcast import broadcast_optimizer_state, without_local
from pushreduce.communication.interface.broadcast import broadcast_differing, broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle
from pushreduce.gradients.reports import Report
from pushreduce.optimizer.guards.drift import DriftCheck
from pushreduce.optimizer.guards.norm_limits import NormLimits, limited_embeddings

_NUM_SAMPLED = 16
"""The elements of each parameter that the ranks compare now and then."""


class _WeightSample:
    """Evenly spaced elements of each parameter."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self.parameters = [parameter for parameter in parameters if parameter.numel()]
        middles = 2 * torch.arange(_NUM_SAMPLED, device=parameters[0].device) + 1
        self._indices = [
            (middles * parameter.numel() // (2 * _NUM_SAMPLED)).to(parameter.device)
            for parameter in self.parameters
        ]

    def take(self) -> torch.Tensor:
        device = self.parameters[0].device
        pairs = zip(self.parameters, self._indices, strict=True)
        return torch.stack([each.detach().take(indices).to(device, torch.float32) for each, indices in pairs])


class Replicas:
    """One rank's copy of the model and the optimizer. The constructor gives all ranks the model of rank 0."""

    def __init__(
        self,
        ranks: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        parameters: Sequence[nn.Parameter],
        name: str,
    ) -> None:
        self._ranks = ranks
        self._model = model
        self._optimizer = optimizer
        self._name = name
        broadcast_model(ranks, model)
        self._parameters = parameters
        self._drift: DriftCheck | None = None
        self._statistics: list[tuple[list[torch.Tensor], Handle]] = []
        """The running statistics that are in flight, with one message for each dtype."""
        self._layers_with_statistics: list[nn.Module] = []
        self.buffers = WatchedBuffers(model)
        self.norm_limits = NormLimits(ranks, [], name)

    def follow(self, parameters: Sequence[nn.Parameter]) -> None:
        """Watches these trained parameters from now on, and gives all ranks the state of rank 0. It is collective.

        The script may have loaded a checkpoint or added a layer since the constructor has run.
        """
        ranks, model = self._ranks, self._model
        self.settle()
        self._parameters = parameters
        self.take_model_of_rank_0()
        with without_local(model, self._optimizer):
            broadcast_optimizer_state(ranks, self._optimizer, always=True)
        names: dict[torch.Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        sample = _WeightSample(parameters)
        self._drift = DriftCheck(
            ranks, sample, f"drift.{self._name}", names.__getitem__, self.take_model_of_rank_0
        )
        self.norm_limits = NormLimits(ranks, limited_embeddings(model, parameters), f"max_norm.{self._name}")
        self.buffers = WatchedBuffers(model)
        local = rank_local_tensors(model)
        self._layers_with_statistics = [
            layer
            for layer in model.modules()
            if isinstance(layer, torch_private.NormWithStatistics) and local.isdisjoint(layer.buffers())
        ]

    def take_model_of_rank_0(self) -> None:
        """Copies the trained weights and the buffers of rank 0 where they differ. It is collective."""
        buffers = [tensor for tensor in shared_tensors(self._model) if not isinstance(tensor, nn.Parameter)]
        broadcast_differing(self._ranks, [*self._parameters, *buffers], f"model.{self._name}")

    def send_statistics(self) -> None:
        """Starts to send rank 0's running statistics. They change in every step, so no rank is asked first."""
        by_dtype: dict[torch.dtype, list[torch.Tensor]] = {}
        for layer in self._layers_with_statistics:
            for buffer in layer.buffers(recurse=False):
                by_dtype.setdefault(buffer.dtype, []).append(buffer.data.view(-1))
        for dtype, vectors in by_dtype.items():
            # In float64, the mean of this and the other ranks' zeros rounds back to rank 0's values.
            own = torch.cat(vectors).double()
            share = own * self._ranks.size if self._ranks.rank == 0 else torch.zeros_like(own)
            handle = self._ranks.average_async(share, f"statistics.{self._name}.{dtype}")
            self._statistics.append((vectors, handle))

    def share_buffers(self, reports: Sequence[Report]) -> None:
        """Gives this rank the buffers that the passes have left on rank 0. It is collective."""
        while self._statistics:
            vectors, handle = self._statistics.pop(0)
            values = handle.wait()
            if self._ranks.rank > 0:
                values = (values if vectors[0].is_floating_point() else values.round()).to(vectors[0].dtype)
                torch_private.foreach_copy_(vectors, list(values.split(list(map(len, vectors)))))
        # A cache may have grown on only one rank, and then cannot be copied.
        have_same_layout = len({report.buffer_layout for report in reports}) == 1
        if have_same_layout and any(report.has_new_buffers for report in reports):
            device = self._parameters[0].device
            broadcast_tensors(self._ranks, self.buffers.tensors(), f"buffers.{self._name}", device)
            self.buffers.accept()

    def before_update(self) -> None:
        """Shares the rows that `max_norm` has shrunk, and now and then compares the weights. It is collective."""
        self.norm_limits.share()
        assert self._drift is not None
        self._drift.before_update()

    def take_rates(self, of_rank_0: Sequence[float]) -> None:
        """Gives the optimizer the learning rates of rank 0, if a schedule that follows the clock has set others."""
        for group, rate in zip(self._optimizer.param_groups, of_rank_0, strict=False):
            if not math.isclose(rate_of(group), rate, rel_tol=1e-9):
                group["lr"] = rate

    def settle(self) -> None:
        """Completes the comparison of the weights that is in flight."""
        if self._drift is not None:
            self._drift.settle()
