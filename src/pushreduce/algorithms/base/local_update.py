"""The optimizer step of one rank, with gradient clipping, loss scaling and the skipping of non-finite gradients."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from inspect import Parameter, signature
from typing import Any

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.differing import is_plain
from pushreduce.algorithms.base.finite import sum_of


def needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether an optimizer's `step` requires a closure, as that of LBFGS does."""
    closure = signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is Parameter.empty


def refuse_closure(optimizer: torch.optim.Optimizer) -> None:
    """Raises ValueError if the optimizer `needs_closure`."""
    if needs_closure(optimizer):
        raise ValueError(
            f"{type(optimizer).__name__} evaluates the loss several times in a step, in a closure, but ranks send only "
            "one gradient per step: use another optimizer"
        )


def rate_of(group: dict[str, Any]) -> float:
    """Returns a parameter group's learning rate, or 1 if the optimizer finds its own step size, as Adafactor can."""
    return 1.0 if group.get("lr") is None else float(group["lr"])


def trained_by(optimizer: torch.optim.Optimizer) -> set[torch.Tensor]:
    """Returns the parameters that have a gradient and a learning rate."""
    groups = filter(rate_of, optimizer.param_groups)
    return {parameter for group in groups for parameter in group["params"] if parameter.grad is not None}


def rescale_to_mean(parameters: Sequence[nn.Parameter], num_samples: int, loss_divisor: int | None) -> None:
    """Makes the gradients the mean over the samples. See `Algorithm.step` for the two numbers."""
    if loss_divisor not in (None, num_samples):
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        torch_private.foreach_mul_(gradients, loss_divisor / num_samples)


def restore_sparse_gradients(optimizer: torch.optim.Optimizer) -> None:
    """Makes the gradients of `SparseAdam` sparse again, after they have been averaged as dense tensors."""
    for group in optimizer.param_groups if isinstance(optimizer, torch.optim.SparseAdam) else ():
        for parameter in group["params"]:
            if parameter.grad is not None and not parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_sparse(1)


def clear_gradients(optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
    """Calls `zero_grad`, which takes no argument in some wrappers of optimizers."""
    if set_to_none and len(signature(optimizer.zero_grad).parameters) == 0:
        optimizer.zero_grad()
    else:
        optimizer.zero_grad(set_to_none)


@contextmanager
def without_gradients(parameters: Iterable[nn.Parameter]) -> Iterator[None]:
    """Sets the gradients aside, so that no update uses or changes them."""
    gradients = {parameter: parameter.grad for parameter in parameters}
    for parameter in gradients:
        parameter.grad = None
    try:
        yield
    finally:
        for parameter, gradient in gradients.items():
            parameter.grad = gradient


@contextmanager
def with_copied_gradients(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Returns a context in which each `.grad` is a copy, which a hook may keep. Changes to it are taken over.

    The algorithms scale gradients in place, and use their memory again for later messages.
    """
    replaced = []
    for parameter in parameters:
        gradient = parameter.grad
        if gradient is not None and is_plain(gradient):
            parameter.grad = gradient.detach().clone()
            replaced.append((parameter, gradient, parameter.grad, torch_private.version_of(parameter.grad)))
    try:
        yield
    finally:
        for parameter, gradient, copy, version in replaced:
            if parameter.grad is copy:  # Otherwise the hook has cleared or replaced it.
                # All-reduce SGD recognises an edit by the gradient's version, which a write to `.data` keeps.
                is_edited = torch_private.version_of(copy) != version
                (gradient.detach() if is_edited else gradient.data).copy_(copy)
                parameter.grad = gradient


class LocalUpdater:
    """Applies the gradients in `.grad` with the user's optimizer.

    Args:
        optimizer: the optimizer that updates `parameters`.
        parameters: the parameters that the algorithm synchronises.
        max_grad_norm, skip_non_finite, scaler: see `Shared` in `algorithm.py`.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        parameters: Sequence[nn.Parameter],
        *,
        max_grad_norm: float | None,
        skip_non_finite: bool,
        scaler: torch.amp.GradScaler | None,
    ) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self.max_grad_norm = max_grad_norm
        self.skip_non_finite = skip_non_finite
        self.scaler = scaler
        self.step_optimizer: Callable[[], object] = lambda: optimizer.step()
        """Runs the optimizer once. A caller may replace it to add checks around the update."""

    @property
    def tolerates_non_finite(self) -> bool:
        """Whether a non-finite gradient is skipped instead of being an error."""
        return self.skip_non_finite or self.scaler is not None

    def step(self) -> None:
        """Unscales and clips the gradients, and runs the optimizer unless the step is to be skipped."""
        if self.scaler is not None:
            self.scaler.unscale_(self._optimizer)
        self.clip()
        if self.scaler is not None:
            self.scaler.step(self._optimizer)
            self.scaler.update()
        elif not self.skip_non_finite or self.gradients_are_finite():
            self.run_optimizer()

    def run_optimizer(self) -> None:
        """Calls `step_optimizer`. If that runs code of the script, the code gets gradients that it may keep."""
        parts = [self._optimizer, *vars(self._optimizer).get("optimizers", ())]  # See `CombinedOptimizer`.
        has_hooks = any(map(torch_private.has_scripts_step_hooks, parts))
        has_wrappers = any(map(torch_private.has_scripts_code_in_step, parts))
        with with_copied_gradients(self._parameters if has_hooks or has_wrappers else ()):
            self.step_optimizer()

    def clip(self) -> None:
        """Clips the gradients to `max_grad_norm`, if that is set."""
        # These are the two halves of clip_grad_norm_, which `DistributedOptimizer` may intercept in a script.
        if self.max_grad_norm is not None:
            norm = torch.nn.utils.get_total_norm(self._gradients())
            torch.nn.utils.clip_grads_with_norm_(self._parameters, self.max_grad_norm, norm)

    def unscale(self, scale: torch.Tensor | None, found_inf: torch.Tensor | None) -> bool:
        """Applies the two values that a script's own `GradScaler` hands to the optimizer that it steps.

        Returns:
            False if the gradients have overflowed, in which case they are dropped.
        """
        parameters = (parameter for group in self._optimizer.param_groups for parameter in group["params"])
        if found_inf is not None and found_inf.item():
            for parameter in parameters:
                parameter.grad = None
            return False
        if scale is not None:
            inverse = scale.double().reciprocal().float()
            for gradient in (parameter.grad for parameter in parameters if parameter.grad is not None):
                gradient.mul_(inverse.to(gradient.device))
        return True

    def unscale_and_check(self) -> bool:
        """Unscales the gradients before they are averaged. Returns False if this rank's gradient is to be skipped."""
        if self.scaler is not None:
            self.scaler.unscale_(self._optimizer)
            self.scaler.update()
        return not self.tolerates_non_finite or self.gradients_are_finite()

    def gradients_are_finite(self) -> bool:
        """Returns whether all gradients are finite. On an accelerator this waits for the device."""
        gradients = self._gradients()
        return not gradients or math.isfinite(sum_of(gradients))

    def _gradients(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self._parameters if parameter.grad is not None]
