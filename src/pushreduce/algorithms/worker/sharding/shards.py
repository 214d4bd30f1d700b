"""Copies between a rank's shards and the one whole copy of the trainable weights in its host's shared CPU memory.

The shards must never become views of a flat buffer. FSDP keeps its own reference to their padded memory, so it would go
on gathering the old values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor

from pushreduce.algorithms.base.differing import sums_of_bits
from pushreduce.communication.interface.communicator import HostGroup
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.interface.staging import synchronise_stream
from pushreduce.communication.runtime.devices.gpus import pin


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a DTensor, which shares its memory, or a plain tensor as it is."""
    with torch.no_grad():
        return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def reshard(model: nn.Module) -> None:
    """Frees all gathered weights, and puts the shards back into the model. It does not communicate.

    After a forward pass without a backward pass, the root keeps its gathered weights, and would use them again.
    """
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()


def shard_state(optimizer: torch.optim.Optimizer) -> None:
    """Keeps this rank's part of any optimizer state that has been loaded whole. It does not communicate."""
    for parameter, state in optimizer.state.items():
        for key, value in state.items():
            if (
                isinstance(parameter, DTensor)
                and type(value) is torch.Tensor
                and value.shape == parameter.shape
            ):
                mesh = parameter.device_mesh
                placements = parameter.placements
                state[key] = distribute_tensor(value, mesh, placements, src_data_rank=None)


def roots_of(model: nn.Module) -> list[nn.Module]:
    """Returns the outermost modules to which `fully_shard` has been applied."""
    if isinstance(model, FSDPModule):
        return [model]
    return [root for child in model.children() for root in roots_of(child)]


class Shards:
    """A rank's shards of the trainable parameters. The constructor is collective within the host, and no method is.

    Raises:
        ValueError: On all ranks of the host, if there is not enough shared memory.
    """

    def __init__(self, model: nn.Module, host: HostGroup) -> None:
        self.model = model
        reshard(self.model)
        self.whole_of = {parameter: _whole_like(parameter) for parameter in model.parameters()}
        """The counterpart of each parameter in `whole_model`."""
        self.parameters = [parameter for parameter in self.whole_of if parameter.requires_grad]
        self.whole_model = _plain_copy(model, self.whole_of, {})
        """The model without FSDP, which is never run. It has the same buffers, and its frozen parameters no values."""
        self.flat = FlatParameters(self.whole_of.values(), allocate=host.shared)
        self.flat.computes_on = self._device = local_part(self.parameters[0]).device
        for buffer in self.flat.buffers if self._device.type == "cuda" else ():
            pin(buffer)
        self._held_back: list[torch.Tensor] = []
        self._checksums: torch.Tensor | None = None

    def write(self, only: Sequence[bool] | None = None) -> None:
        """Copies the shards into the whole model, together with any change that has been held back.

        Args:
            only: Says for each of the `parameters` whether to copy it. By default, all are copied.
        """
        self.apply_held_back()
        for shard, place in self._pairs(only):
            place.copy_(shard, non_blocking=place.is_contiguous())
        synchronise_stream(self._device)

    def read(self, only: Sequence[bool] | None = None) -> None:
        """Overwrites the shards with their part of the whole model. See `write` for `only`."""
        reshard(self.model)
        for shard, place in self._pairs(only):
            shard.copy_(place, non_blocking=place.is_contiguous())
        synchronise_stream(self._device)
        if only is None:
            self._checksums = None

    def note_checksums(self) -> None:
        """Lets `are_changed` compare with the present shards, although the whole model is outdated."""
        self._checksums = sums_of_bits(map(local_part, self.parameters))

    def hold_back(self) -> None:
        """Takes the place of `read` while a backward pass may still need the present weights."""
        self._held_back = [place - shard.cpu() for shard, place in self._pairs()]

    def apply_held_back(self) -> None:
        """Adds to the shards the change that `read` would have made."""
        for change, (shard, _) in zip(self._held_back, self._pairs(), strict=False):
            shard.add_(change.to(shard.device))
        self._held_back = []

    def drop_held_back(self) -> None:
        """Forgets that change, because the weights have been replaced."""
        self._held_back = []

    def are_changed(self) -> bool:
        """Returns whether something else has changed the shards since they were all read, or `note_checksums`."""
        if self._held_back:
            return False
        if self._checksums is not None:
            return not torch.equal(self._checksums, sums_of_bits(map(local_part, self.parameters)))
        return not all(torch.equal(shard, place.to(shard.device)) for shard, place in self._pairs())

    def copy(self) -> torch.Tensor:
        """Returns the values of the shards as one vector on the CPU."""
        num_elements = sum(shard.numel() for shard, _ in self._pairs())
        values = torch.empty(num_elements, dtype=self.flat.payload_dtype, device="cpu")
        for shard, part in self._parts_of(values):
            part.copy_(shard)
        return values

    def swap(self, values: torch.Tensor) -> None:
        """Swaps the shards with a result of `copy`. The whole model stays as it is."""
        reshard(self.model)
        for shard, part in self._parts_of(values):
            kept = shard.to("cpu", copy=True)
            shard.copy_(part)
            part.copy_(kept)

    def squared_distance(self, values: torch.Tensor) -> float:
        """Returns the squared distance of the shards from a result of `copy`."""
        return sum(
            float(torch.linalg.vector_norm(part - shard.cpu(), dtype=torch.float64)) ** 2
            for shard, part in self._parts_of(values)
        )

    def _pairs(self, only: Sequence[bool] | None = None) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yields each shard that is not empty, and its place in the whole model."""
        parameter: Any
        for parameter in self.parameters if only is None else compress(self.parameters, only):
            shard = local_part(parameter)  # FSDP replaces this tensor when it pads a loaded one.
            if shard.numel() > 0:
                mesh = parameter.device_mesh
                dim = parameter.placements[0].dim
                yield shard, self.whole_of[parameter].data.chunk(mesh.size(), dim)[mesh.get_local_rank()]

    def _parts_of(self, values: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        shards = [shard for shard, _ in self._pairs()]
        for shard, part in zip(shards, values.split([shard.numel() for shard in shards]), strict=True):
            yield shard, part.view(shard.shape)


def _whole_like(parameter: nn.Parameter) -> nn.Parameter:
    """Returns an uninitialised parameter. Its memory is never touched, so the system does not provide any."""
    values = torch.empty(
        parameter.shape, dtype=parameter.dtype, device="cpu" if parameter.requires_grad else "meta"
    )
    return nn.Parameter(values, parameter.requires_grad)


def _plain_copy(
    module: nn.Module, whole_of: dict[nn.Parameter, nn.Parameter], copies: dict[nn.Module, nn.Module]
) -> nn.Module:
    """Returns a module of the original class, which shares all attributes except its parameters and submodules."""
    if module not in copies:
        kind: Any = next(base for base in type(module).__mro__ if not issubclass(base, FSDPModule))
        copies[module] = object.__new__(kind)
        attributes = vars(module)
        vars(copies[module]).update(
            attributes,
            _parameters={
                name: whole_of.get(parameter) for name, parameter in attributes["_parameters"].items()
            },
            _modules={
                name: None if child is None else _plain_copy(child, whole_of, copies)
                for name, child in attributes["_modules"].items()
            },
        )
    return copies[module]
