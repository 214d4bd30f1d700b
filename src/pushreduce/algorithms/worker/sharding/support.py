"""Refuses the sharded models, optimizers and settings that would train wrongly."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor, Shard

from pushreduce.algorithms import problem_with_sharding
from pushreduce.algorithms.base.differing import checksums_of
from pushreduce.algorithms.base.rank_local import IGNORED, kept_apart_by_script
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.algorithms.worker.sharding.shards import reshard
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices.nccl import HOST_GROUP


def check_sharded(
    name: str, settings: Any, model: nn.Module, optimizer: torch.optim.Optimizer, communicator: Communicator
) -> None:
    """Raises UsageError on all ranks unless the named algorithm can train this sharded model. It is collective."""
    reshard(model)

    def check() -> None:
        if problem := problem_with_sharding(name, settings):
            raise UsageError(problem)
        _check_model(model)
        _check_optimizer(model, optimizer)

    agree(communicator, check)


def check_frozen(model: nn.Module, communicator: Communicator) -> list[int]:
    """Returns the frozen parameters' checksums, or raises UsageError on all ranks if they differ. It is collective."""
    frozen = {name: parameter for name, parameter in model.named_parameters() if not parameter.requires_grad}
    # Only one of them is gathered at a time.
    own = checksums_of(
        parameter.full_tensor() if isinstance(parameter, DTensor) else parameter
        for parameter in frozen.values()
    )
    for frozen_name, *checksums in zip(frozen, *communicator.allgather(own), strict=True):
        if len(set(checksums)) > 1:
            raise UsageError(
                f"the frozen parameter '{frozen_name}' differs between ranks, and those of a sharded model are never "
                "sent: load the same weights on all ranks, or build the model with the same seed"
            )
    return own


def refuse_other_shards(module: nn.Module, state: Mapping[str, Any], prefix: str, *_: object) -> None:
    """Raises `UsageError` if a module is about to load another rank's shard.

    It is a hook that runs before the module loads a state. Torch would take any shard that has the right shape.
    """
    for name, own in module.named_parameters(prefix.removesuffix("."), recurse=False):
        if isinstance(own, DTensor) and isinstance(saved := state.get(name), DTensor):
            meshes = saved.device_mesh, own.device_mesh
            theirs, ours = (f"shard {(mesh.get_coordinate() or [0])[0]} of {mesh.size()}" for mesh in meshes)
            if theirs != ours:
                raise UsageError(
                    f"the state holds {theirs} of '{name}', but this rank has {ours}: let every rank save and load "
                    "its own file, or use torch.distributed.checkpoint"
                )


def _check_model(model: nn.Module) -> None:
    for name, parameter in model.named_parameters():
        if parameter.is_meta:
            raise UsageError(
                f"parameter '{name}' is on the meta device: call to_empty() and initialise it first"
            )
        if isinstance(parameter, DTensor):
            is_plain_shard = [type(placement) for placement in parameter.placements] == [Shard]
            if not is_plain_shard or parameter.device_mesh.get_group().group_desc != HOST_GROUP:
                raise UsageError(
                    f"parameter '{name}' is not sharded over the mesh of its host alone: call fully_shard(module, "
                    "mesh=pushreduce.host_mesh()), without tensor parallelism"
                )
        elif parameter.requires_grad:
            raise UsageError(
                f"parameter '{name}' is not sharded, so the ranks of a host would not average its gradient: call "
                "fully_shard on the whole model last, without ignored_params"
            )
    if kept_apart_by_script(model):
        raise UsageError(f"a sharded model cannot keep tensors apart on each rank: remove {IGNORED}")
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        raise UsageError(
            "SyncBatchNorm is not supported in a sharded model: use plain BatchNorm or GroupNorm"
        )


def _check_optimizer(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for part in parts_of(optimizer):
        if type(part).__module__.split(".")[:2] != ["torch", "optim"]:
            raise UsageError(
                f"{type(part).__name__} may keep its own copy of the shards, which would undo the averages between "
                "hosts: use an optimizer of torch.optim with a sharded model"
            )
    if not set(parameters_of(optimizer)) <= set(model.parameters()):
        raise UsageError(
            "the optimizer has parameters that the sharded model does not have: create it after fully_shard and before "
            "the first forward pass, from the model's parameters"
        )
