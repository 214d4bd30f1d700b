"""Runs the wrapped optimizer for an algorithm, and stops a script that trains without the algorithm."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.differing import checksums_of
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.local_update import restore_sparse_gradients
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.backward_counter import BackwardCounter
from pushreduce.optimizer.guards.drift import DriftCheck
from pushreduce.optimizer.guards.guard import Guard
from pushreduce.optimizer.guards.master_weights import MasterWeights
from pushreduce.optimizer.guards.norm_limits import norm_limits_of
from pushreduce.optimizer.guards.rank_local import LocalParameters

_COMPARED_PASSES = (13, 25)
"""Weights that differ between these backward passes, without a step so far, are being updated by hand.

Adversarial training perturbs the weights in all passes of a batch but the first. Both of these are first passes as long
as a batch has at most four.
"""


class Updates(Guard):
    """Installs itself as the algorithm's `step_optimizer`.

    Args:
        drift: The check to notify before every update.
        is_averaged_in_backward: Whether `backward()` averages the gradients, so that a direct `step()` is harmless.
        passes: The worker's counter, to which it listens until the first step.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        drift: DriftCheck | None,
        *,
        is_averaged_in_backward: bool,
        passes: BackwardCounter,
    ) -> None:
        self._optimizer = algorithm.optimizer
        self._drift = drift
        self.norm_limits = norm_limits_of(algorithm)
        self._parts = parts_of(self._optimizer)
        has_others = algorithm.communicator.size > 1
        self._needs_the_algorithm = has_others and not is_averaged_in_backward
        self.is_updating = False
        """Whether the algorithm is running the optimizer, which it also does in a drain."""
        self._has_updated = False
        self._local = LocalParameters(algorithm) if rank_local_tensors(algorithm.model) else None
        self.master_weights = [
            MasterWeights(part, is_vital=not algorithm.replicas_are_identical)
            for part in self._parts
            if has_others
            and not isinstance(algorithm, EarlyAverage)
            and type(part).__module__.split(".")[:2] != ["torch", "optim"]
        ]
        self._hooks = [
            part.register_step_pre_hook(self._refuse_if_direct)
            for part in self._parts
            if self._needs_the_algorithm and torch_private.has_step_hooks(part)
        ]
        self._watched = [
            parameter for parameter in algorithm.parameters.parameters if parameter.requires_grad
        ]
        self._checksums: list[int] = []
        self._passes = passes
        self._passes_at_start = self._passes.count
        self._is_watching = self._needs_the_algorithm
        if self._is_watching:
            self._passes.listen(self._refuse_if_by_hand)
        algorithm.active_updater.step_optimizer = self._update

    def guarded(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Returns `method`, or a function that raises if it is one of SAM's methods that update the weights."""
        if name not in ("first_step", "second_step") or not self._needs_the_algorithm:
            return method

        def refuse(*_: Any, **__: Any) -> None:
            raise UsageError(
                f"{name}() would update this rank's weights without the algorithm: compute the gradients first and "
                "call step(), or choose all-reduce SGD"
            )

        return refuse

    def before_step(self) -> None:
        self._has_updated = False
        self._stop_watching()
        self.acts_in_steps = self._local is not None
        if self._local is not None:
            self._local.before_step()

    def after_step(self) -> None:
        """Makes sure that the step has updated the rank-local parameters."""
        if self._local is not None and not self._has_updated:
            self._local.update_alone(self._run_optimizer)

    def close(self) -> None:
        self._stop_watching()
        for hook in self._hooks:
            hook.remove()

    def _update(self) -> None:
        if self.norm_limits.weights:
            self.norm_limits.share()
        if self._drift is not None:
            self._drift.before_update()
        self._has_updated = True
        self._run_optimizer()

    def _run_optimizer(self) -> None:
        for part in self._parts:
            restore_sparse_gradients(part)
        step: Callable[[], object] = self._optimizer.step
        for master_weights in self.master_weights:
            step = partial(master_weights.update, step)
        self.is_updating = True
        try:
            step()
        finally:
            self.is_updating = False

    def _refuse_if_direct(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not self.is_updating:
            refuse_direct_step(optimizer)

    def _refuse_if_by_hand(self) -> None:
        num_passes = self._passes.count - self._passes_at_start
        if num_passes == _COMPARED_PASSES[0]:
            self._checksums = checksums_of(self._watched)
        elif num_passes == _COMPARED_PASSES[1] and checksums_of(self._watched) != self._checksums:
            optimizer = remedy("the DistributedOptimizer", if_unchanged="its optimizer")
            raise UsageError(
                f"the script changes its weights between backward passes, but has not called step() of {optimizer}, "
                "so each rank would train alone: let step() make the update"
            )

    def _stop_watching(self) -> None:
        if self._is_watching:
            self._is_watching = False
            self._passes.stop_listening(self._refuse_if_by_hand)


def refuse_direct_step(optimizer: torch.optim.Optimizer) -> None:
    """Raises UsageError before the script's own call of the wrapped optimizer's `step()` changes any weight.

    A step without gradients or without a learning rate is allowed, because some libraries create the state that way.
    """
    groups = (group for group in optimizer.param_groups if group.get("lr") != 0)
    if any(parameter.grad is not None for group in groups for parameter in group["params"]):
        advice = remedy(
            "call step() of the DistributedOptimizer that wraps it",
            if_unchanged="let the trainer take the step",
        )
        raise UsageError(
            f"{type(optimizer).__name__}.step() was called directly, so each rank would train alone: {advice}"
        )
