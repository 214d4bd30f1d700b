"""Checks that all ranks have built the same model and optimizer, before they train those together."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import torch
from torch import nn

from pushreduce.algorithms.base.rank_local import keep_unmatched_local, unsaved_buffers
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices.assigned_gpu import refuse_accidental_sharing
from pushreduce.optimizer import trainers
from pushreduce.optimizer.guards.parameters import layout_of


def compare_code(coordinator: Coordinator, model: nn.Module, call: str) -> None:
    """Runs the launcher's checks of a model, and finds the buffers that only some ranks have. It is collective.

    Args:
        call: The script's call, for the error if another rank makes a different one.
    """
    for check in trainers.model_checks:
        check(model, coordinator.communicator)
    keep_unmatched_local(model, coordinator.all_gather_object(call, unsaved_buffers(model)))


def describe_tensors(model: nn.Module, optimizer: torch.optim.Optimizer) -> tuple[bytes, bool]:
    """Returns a digest of the tensors' shapes and types, and whether they are on a GPU."""
    layout = hashlib.sha256(repr(layout_of(model, optimizer)).encode()).digest()
    return layout, any(parameter.device.type != "cpu" for parameter in parameters_of(optimizer))


def compare_tensors(
    ranks: Communicator, descriptions: Sequence[tuple[bytes, bool]], optimizer: torch.optim.Optimizer
) -> None:
    """Raises UsageError on all ranks if their results of `describe_tensors` do not fit together. It is collective."""
    layouts, are_on_gpu = zip(*descriptions, strict=True)
    are_mixed = any(are_on_gpu) and not all(are_on_gpu)
    if are_mixed and not ranks.can_mix_devices:
        raise UsageError(
            "the model is on a GPU on some ranks and on the CPU on others: use the same kind of device on all ranks"
        )
    ranks.mixes_devices |= are_mixed
    refuse_accidental_sharing(ranks, parameters_of(optimizer))
    if len(set(layouts)) > 1:
        raise UsageError(
            "the ranks' models or optimizers differ in their tensors' shapes, types or requires_grad, or in their "
            "groups: build the same on all ranks"
        )
