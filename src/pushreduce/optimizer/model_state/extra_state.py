"""Shares the state that modules keep outside their tensors, through `get_extra_state` and `set_extra_state`."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.communication.interface.communicator import Communicator


def share_extra_state(model: nn.Module, communicator: Communicator) -> Callable[[], None]:
    """Gives all ranks the extra state of rank 0. It is collective.

    Returns:
        A function that restores this rank's own state, except in modules whose state has been changed since.
    """
    local = rank_local_tensors(model)
    modules = {
        name: module
        for name, module in model.named_modules()
        if type(module).get_extra_state is not nn.Module.get_extra_state
        and type(module).set_extra_state is not nn.Module.set_extra_state
        and not set() < {*module.parameters(), *module.buffers()} <= local
    }

    def serialised(module: nn.Module) -> bytes | None:
        try:
            return communicator.serialise(module.get_extra_state())
        except Exception:  # Each backend, and each object that it refuses, has its own errors.
            warnings.warn(
                f"the extra state of {type(module).__name__} cannot be sent, so each rank keeps its own, as under "
                "DDP: to share rank 0's, return only tensors, numbers, text and containers from get_extra_state()",
                stacklevel=1,
            )
            return None

    replaced = []
    if modules and communicator.size > 1:
        own = {name: serialised(module) for name, module in modules.items()}
        for name, data in communicator.allgather(own if communicator.rank == 0 else None)[0].items():
            if data is not None and own.get(name) not in (None, data):
                module = modules[name]
                state = copy.deepcopy(module.get_extra_state())
                module.set_extra_state(_placed_like(communicator.deserialise(data), state))
                replaced.append((module, state, serialised(module)))

    def restore() -> None:
        for module, state, shared in replaced:
            if serialised(module) == shared:
                module.set_extra_state(state)

    return restore


def _placed_like(state: object, own: object) -> object:
    """Moves the received tensors to the devices of this rank's own ones."""
    devices = (leaf.device for leaf in torch_private.tree_leaves(own) if isinstance(leaf, torch.Tensor))
    return torch_private.tree_map_only(
        torch.Tensor, lambda tensor: tensor.to(next(devices, tensor.device)), state
    )
