"""Defers `clip_grad_norm_` for algorithms that compute the mean gradient only later, inside `step()`.

Under DDP that function clips the mean gradient. Pipe-SGD, PowerSGD and all-reduce SGD with compressed gradients also
update with a mean gradient. A call on exactly their parameters therefore leaves this rank's gradients unchanged, and
sets the limit for the mean instead.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakSet

import torch

from pushreduce import patches
from pushreduce.algorithms.base.algorithm import Algorithm

_in_use: WeakSet[DeferredClipping] = WeakSet()


class DeferredClipping:
    """Hands the limit of a script's `clip_grad_norm_` to an algorithm, for as long as this object lives."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm, self._own_limit = algorithm, algorithm.updater.max_grad_norm
        self._requested: float | None = None
        patches.install("torch.nn.utils:clip_grad_norm_", _clip_later)
        _in_use.add(self)

    def before_step(self) -> None:
        limits = [each for each in (self._own_limit, self._requested) if each is not None]
        self._algorithm.updater.max_grad_norm, self._requested = min(limits, default=None), None

    def close(self) -> None:
        _in_use.discard(self)

    def _takes(self, with_gradients: set[torch.Tensor], limit: float) -> bool:
        own = {each for each in self._algorithm.parameters.parameters if each.grad is not None}
        if not own or own != with_gradients:
            return False
        self._requested = limit
        return True


def _clip_later(
    original: Callable[..., Any],
    parameters: torch.Tensor | Iterable[torch.Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    *arguments: Any,
    **keywords: Any,
) -> torch.Tensor:
    parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
    if _in_use and float(norm_type) == 2.0 and math.isfinite(max_norm):
        with_gradients = {each for each in parameters if each.grad is not None}
        if any(each._takes(with_gradients, float(max_norm)) for each in _in_use):
            gradients = [each.grad for each in parameters if each.grad is not None]
            return torch.nn.utils.get_total_norm(gradients, norm_type, *arguments, **keywords)
    return original(parameters, max_norm, norm_type, *arguments, **keywords)
