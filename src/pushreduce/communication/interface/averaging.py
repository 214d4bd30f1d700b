"""The part of a `Communicator` that averages tensors, which a plain process group of torch's can provide too."""

from __future__ import annotations

from typing import Protocol

import torch

from pushreduce.communication.interface.clock import Clock
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.stages import Hosts, Stages
from pushreduce.communication.interface.wire_format import WireFormat


class Averaging(Protocol):
    """A rank's means of averaging tensors with the other ranks. `Communicator` explains the members."""

    rank: int
    size: int
    clock: Clock

    @property
    def hosts(self) -> Hosts: ...

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle: ...

    def average_async(
        self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None
    ) -> Handle: ...

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle: ...

    def average_deferred_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, mean: DeferredMean
    ) -> Handle: ...
