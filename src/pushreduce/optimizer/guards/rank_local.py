"""Trains the parameters that a model keeps apart on each rank, although they share an optimizer with the others."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.algorithms.base.rank_local import IGNORED, rank_local_tensors, trained_outside, unwrapped
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import remedy


class LocalParameters:
    """The rank-local parameters of an algorithm's optimizer."""

    def __init__(self, algorithm: Algorithm) -> None:
        local = rank_local_tensors(algorithm.model)
        trained = parameters_of(algorithm.optimizer)
        self._algorithm = algorithm
        self._limit = algorithm.updater.max_grad_norm
        self._parameters = [parameter for parameter in trained if parameter in local]

    def before_step(self) -> None:
        """Applies `max_grad_norm` and `skip_non_finite`. A joint norm would scale the ranks' means differently."""
        if not (gradients := self._gradients()):
            return
        if self._algorithm.updater.skip_non_finite and not math.isfinite(sum_of(gradients)):
            for parameter in self._parameters:
                parameter.grad = None
        elif self._limit is not None:
            norm = torch.nn.utils.get_total_norm(gradients)
            torch.nn.utils.clip_grads_with_norm_(self._parameters, self._limit, norm)

    def update_alone(self, update: Callable[[], None]) -> None:
        """Updates them in a step that has not run the optimizer, as when a pipeline fills or a host's leader does."""
        if self._gradients():
            with without_gradients(self._algorithm.parameters.parameters):
                update()

    def _gradients(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self._parameters if parameter.grad is not None]


def keep_outside_local(model: nn.Module, optimizer: torch.optim.Optimizer, *, has_others: bool) -> None:
    """Makes the optimizer's tensors that the model lacks rank-local, as they are under DDP.

    Raises:
        UsageError: If it has none of the model's.
    """
    inside = set(model.parameters())
    trained = parameters_of(optimizer)
    if inside.isdisjoint(trained):
        raise UsageError(
            "the optimizer trains no parameter of the model: create it from model.parameters(), after any copy of the "
            "model"
        )
    known = inside | rank_local_tensors(model)
    if outside := [parameter for parameter in trained if parameter not in known]:
        trained_outside.setdefault(unwrapped(model), set()).update(outside)
    if has_others and (unfrozen := [parameter for parameter in outside if parameter.requires_grad]):
        warnings.warn(
            f"the optimizer trains a tensor of shape {tuple(unfrozen[0].shape)} that is not a parameter of the model "
            f"({len(unfrozen)} in all), so each rank keeps its own, as under DDP: to share such weights, "
            + _how_to_share(),
            stacklevel=1,
        )


def refuse_outside(outside: Iterable[torch.Tensor]) -> None:
    """Raises UsageError if a part of a batch has given weights outside the model a gradient.

    Those without one are harmless, such as a replaced head that the optimizer still holds.
    """
    if any(tensor.grad is not None for tensor in outside):
        raise UsageError(
            "the optimizer trains weights outside the model, which would learn from only one rank's part of each "
            f"batch: {_how_to_share()}"
        )


def _how_to_share() -> str:
    return remedy(
        "pass DistributedOptimizer a module that has them too, such as nn.ModuleList([model, loss])",
        if_unchanged="make them a part of the model",
    )


def refuse_only_local(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Raises UsageError if the optimizer has nothing to synchronise."""
    if (local := rank_local_tensors(model)) and local.issuperset(parameters_of(optimizer)):
        raise UsageError(
            f"all parameters of this optimizer are in {IGNORED}: "
            + remedy("use it without DistributedOptimizer, or ", if_unchanged="")
            + "make them a group of the model's other optimizer"
        )
