"""Gives all ranks the optimizer state of rank 0."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.differing import checksums_of, is_plain
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.components.optimizer_state import broadcast_state, computing_device
from pushreduce.communication.interface.communicator import Communicator

_PLAIN_TYPES = (bool, int, float, str, type(None), torch.Tensor)


@dataclass(frozen=True)
class _Placeholder:
    shape: tuple[int, ...]
    dtype: torch.dtype
    is_on_cpu: bool

    def fits(self, tensor: Any) -> bool:
        """Returns whether a rank's own entry can receive the tensor that this stands for."""
        if not (torch.is_tensor(tensor) and is_plain(tensor)):
            return False
        return self == _Placeholder(tuple(tensor.shape), tensor.dtype, computing_device(tensor).type == "cpu")


def broadcast_optimizer_state(
    communicator: Communicator, optimizer: torch.optim.Optimizer, *, always: bool
) -> None:
    """Copies rank 0's optimizer state, and its group options such as the learning rate, to all ranks. It is collective.

    It does not use `load_state_dict`, which would round float32 master weights to the dtype of the parameters. A rank
    receives the state into the tensors that its optimizer has, as far as they fit.

    Args:
        always: Whether to copy the options even if rank 0 has no state yet.
    """
    if communicator.size == 1:
        return
    parameters = parameters_of(optimizer)
    tensors: list[torch.Tensor] = []

    def take_out(tensor: torch.Tensor) -> _Placeholder:
        tensors.append(tensor)
        is_on_cpu = computing_device(tensor).type == "cpu"
        if communicator.mixes_devices and parameters[0].device.type == "cpu":
            # A GPU keeps only the step counts on the host, and a fused optimizer not even those.
            is_on_cpu = tensor.dim() == 0 and not optimizer.param_groups[0].get("fused")
        return _Placeholder(tuple(tensor.shape), tensor.dtype, is_on_cpu)

    def receiver_of(entry: _Placeholder | torch.Tensor) -> torch.Tensor:
        if isinstance(entry, _Placeholder):
            device = "cpu" if entry.is_on_cpu else parameters[0].device
            entry = torch.empty(entry.shape, dtype=entry.dtype, device=device)
        tensors.append(entry)
        return entry

    states = {
        index: optimizer.state[parameter]
        for index, parameter in enumerate(parameters)
        if parameter in optimizer.state
    }
    # After a resume, all ranks have usually loaded the same file.
    digests = set(communicator.allgather(_digest_of_states(states)))
    are_equal = len(digests) == 1 and None not in digests
    outline = None
    if communicator.rank == 0 and (states or always):
        options = [_plain_options(group) for group in optimizer.param_groups]
        outline = torch_private.tree_map_only(torch.Tensor, take_out, ({} if are_equal else states, options))
    outline = communicator.allgather(outline)[0]
    if outline is None:
        return
    if communicator.rank > 0:
        outline = (_with_own_tensors(outline[0], states), outline[1])
        states, options = torch_private.tree_map_only((_Placeholder, torch.Tensor), receiver_of, outline)
        if not are_equal:
            optimizer.state.clear()
            optimizer.state.update({parameters[index]: state for index, state in states.items()})
    broadcast_state(communicator, tensors, "initial.optimizer")
    if communicator.rank > 0:
        for group, received in zip(optimizer.param_groups, options, strict=True):
            for key, value in received.items():
                # A script may keep a learning rate that is a tensor, and change it in place.
                # Groups may share one, so it is kept only if it already has the right value.
                own = group.get(key)
                if not (torch.is_tensor(own) and torch.is_tensor(value) and own.equal(value.to(own))):
                    group[key] = value


def _with_own_tensors(outlines: dict[int, Any], states: dict[int, Any]) -> dict[int, Any]:
    """Returns the outlines of rank 0's states, with this rank's tensors instead of the placeholders that they fit."""
    result = {index: dict(outline) for index, outline in outlines.items()}
    used: set[torch.Tensor] = set()  # Entries that share a tensor here may differ on rank 0.
    for index, outline in outlines.items():
        for key, own in states.get(index, {}).items():
            if isinstance(entry := outline.get(key), _Placeholder) and entry.fits(own) and own not in used:
                result[index][key] = own
                used.add(own)
    return result


def _digest_of_states(states: dict[int, Any]) -> bytes | None:
    """Returns a hash of the parameters' states, or None if they hold something whose value cannot be read."""
    leaves = torch_private.tree_leaves(states)
    if not all(
        is_plain(leaf) if torch.is_tensor(leaf) else isinstance(leaf, _PLAIN_TYPES) for leaf in leaves
    ):
        return None
    described = torch_private.tree_map_only(
        torch.Tensor, lambda tensor: f"{tensor.dtype}{list(tensor.shape)}", states
    )
    checksums = checksums_of(leaf for leaf in leaves if torch.is_tensor(leaf))
    return hashlib.sha256(repr((described, checksums)).encode()).digest()


def _plain_options(group: dict[str, Any]) -> dict[str, Any]:
    """Returns the options that are numbers, strings or tensors. Others, such as functions, may not be picklable."""
    return {
        key: value
        for key, value in group.items()
        if key != "params"
        and all(isinstance(leaf, _PLAIN_TYPES) for leaf in torch_private.tree_leaves(value))
    }


@contextmanager
def without_local(model: nn.Module, optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Takes the rank-local parameters and their state out of the optimizer, so that a broadcast leaves them alone."""
    local = rank_local_tensors(model)
    states = {
        parameter: optimizer.state.pop(parameter) for parameter in local if parameter in optimizer.state
    }
    groups = [(group, group["params"]) for group in optimizer.param_groups]
    for group, parameters in groups:
        group["params"] = [parameter for parameter in parameters if parameter not in local]
    try:
        yield
    finally:
        for group, parameters in groups:
            group["params"] = parameters
        optimizer.state.update(states)
