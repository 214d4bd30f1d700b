"""Warns if a script edits its gradients in a way that gives another result than on one machine.

Unless `backward()` has averaged it, `.grad` comes only from this rank's local batch. Clipping it is then not the same
as clipping the whole batch's gradient. `clip_grad_norm_` over all parameters is safe in its default norm, because
pushreduce defers it to the step.
"""

from __future__ import annotations

import math
import warnings

import torch
from torch import nn

from pushreduce.optimizer.guards.worker import GuardedWorker

_ROUNDING = 0.02
"""The amount by which rounding in bfloat16 may change the binary logarithm of a norm."""


class GradientEdits:
    """Detects that a script has edited its gradients, by comparing their norms after `backward()` and in `step()`."""

    def __init__(self, worker: GuardedWorker) -> None:
        self._worker = worker
        self._norms: dict[nn.Parameter, torch.Tensor] = {}
        self._has_called = False
        """Whether the script has made a collective call since its last backward pass."""
        self._first_exponent: float | None = None
        """The binary logarithm of the factor by which the script is expected to scale its gradients."""

    def after_pass(self, step: int) -> None:
        """Records the gradients' norms after a backward pass of the steps 0, 1, 3, 7, 15 and so on.

        It records none if each rank updates its own model from its own gradient, as in local SGD, or if `.grad`
        holds the gradient of the whole batch. The exception is a script that has scaled its own part's gradient in an
        earlier step. Only a second step can show whether that factor is a constant, or comes from clipping.
        """
        self._has_called = False
        is_checked = (step + 1).bit_count() == 1  # The check waits for the GPU, so it runs ever less often.
        is_part = self._worker.algorithm.replicas_are_identical and not self._worker.has_mean_gradient
        has_scaled_part = _is_fractional(self._first_exponent or 0.0)
        self._norms = self._read_norms() if is_checked and (is_part or has_scaled_part) else {}

    def at_call(self) -> None:
        """Notes a collective call, after which a new factor is accepted, because the ranks may have agreed on it."""
        self._has_called = True

    def before_step(self) -> None:
        """Warns if the norms have changed since the last backward pass, except by a constant times a power of two.

        A constant factor is the same for a local batch as for the whole batch, and a power of two may be a loss scale.
        The constant is the first factor that was seen, or the latest one that followed a collective call.
        """
        before = self._norms
        self._norms = {}
        now = self._read_norms() if before else {}
        factors = (float(now[parameter] / norm) for parameter, norm in before.items() if parameter in now)
        exponents = [math.log2(factor) for factor in factors if 0 < factor < math.inf]
        if not exponents:
            return
        if self._first_exponent is None or self._has_called:
            self._first_exponent = exponents[0]
        if any(_is_fractional(exponent - self._first_exponent) for exponent in exponents):
            warnings.warn(
                "the gradients were changed before step(), when they still belong to this rank's part of the batch. "
                "Masks and factors that all ranks share are fine: put all but a step's last backward() inside "
                "optimizer.no_sync(), or clip only with clip_grad_norm_ over all parameters, in its default norm, and "
                "divide a sum only by pushreduce.size() * pushreduce.mean(count)",
                stacklevel=1,
            )

    def _read_norms(self) -> dict[nn.Parameter, torch.Tensor]:
        """Returns the norm of each dense gradient, in at least single precision."""
        norms = {}
        for parameter in self._worker.parameters:
            gradient = parameter.grad
            if gradient is not None and not gradient.is_sparse:
                dtype = torch.promote_types(gradient.dtype, torch.float32)
                norms[parameter] = torch.linalg.vector_norm(gradient.detach(), dtype=dtype)
        return norms


def _is_fractional(exponent: float) -> bool:
    """Returns whether a factor with this binary logarithm is no power of two, and so cannot be a loss scale."""
    return abs(math.remainder(exponent, 1.0)) > _ROUNDING
