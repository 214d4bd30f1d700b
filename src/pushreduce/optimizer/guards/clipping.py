"""Defers `clip_grad_norm_` for algorithms that compute the mean gradient only later, inside `step()`.

Under DDP that function clips the mean gradient. Pipe-SGD and PowerSGD also update with a mean gradient. A call on
exactly their parameters therefore leaves this rank's gradients unchanged, and sets the limit for the mean instead.
All-reduce SGD does the same whenever it averages in `step()`.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakSet

import torch
from torch.utils.weak import TensorWeakRef

from pushreduce import patches, torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.guard import Guard
from pushreduce.uncompiled import uncompiled

_TOLERANCE = 0.01
"""The relative change of the norm that may be due to rounding in bfloat16."""

_in_use: WeakSet[DeferredClipping] = WeakSet()


class _Request:
    """One call of `clip_grad_norm_`, and the gradients as it found them."""

    def __init__(self, parameters: list[torch.Tensor], limit: float, norm: torch.Tensor) -> None:
        self._parameters = parameters
        self.limit = limit
        self._norm = norm.clone()  # The script may reduce the original in place.
        self._seen = [
            (TensorWeakRef(gradient), torch_private.version_of(gradient))
            for gradient in _gradients_of(parameters)
        ]
        self._sample = self._take_sample()

    def is_outdated(self) -> bool:
        """Returns whether the gradients have changed since, as far as that shows without waiting for a GPU."""
        now = _gradients_of(self._parameters)
        return (
            len(now) != len(self._seen)
            or any(
                gradient is not seen() or torch_private.version_of(gradient) != version
                for gradient, (seen, version) in zip(now, self._seen, strict=True)
            )
            or self._take_sample() != self._sample
        )

    def has_other_norm(self) -> bool:
        """Returns whether the script has scaled or masked the gradients since. It waits for a GPU."""
        before = float(self._norm)
        now = float(torch.nn.utils.get_total_norm(_gradients_of(self._parameters)))
        return now > 0 and abs(now - before) > _TOLERANCE * before

    def _take_sample(self) -> bytes:
        """Returns a few elements on a CPU, because a write through `.data` changes no version."""
        last = _gradients_of(self._parameters[-1:])
        if not last or last[0].device.type != "cpu" or last[0].is_sparse:
            return b""
        return last[0].detach().flatten()[:: last[0].numel() // 64 + 1].double().numpy().tobytes()


class DeferredClipping(Guard):
    """Hands the limit of a script's `clip_grad_norm_` to an algorithm, for as long as this object lives."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm
        self._own_limit = algorithm.updater.max_grad_norm
        self._local = rank_local_tensors(algorithm.model)
        self.request: _Request | None = None
        """The call that the next step carries out."""
        self._num_suspected = 0
        self._has_warned = False
        patches.install("torch.nn.utils:clip_grad_norm_", clip_later)
        _in_use.add(self)

    def continue_from(self, earlier: DeferredClipping) -> None:
        self.request = earlier.request

    def before_step(self) -> None:
        request, self.request = self.request, None
        updater = self._algorithm.updater
        if request is not None:
            self._warn_if_changed(request)
            updater.max_grad_norm = min(request.limit, self._own_limit or math.inf)
        # A rank without gradients has had nothing to clip. It keeps the last limit, as the other ranks presumably do.
        elif any(parameter.grad is not None for parameter in self._algorithm.parameters.parameters):
            updater.max_grad_norm = self._own_limit

    def close(self) -> None:
        _in_use.discard(self)

    def _warn_if_changed(self, request: _Request) -> None:
        """Warns once if the gradients have changed since the script asked to clip them.

        Each rank sees only its own norm, so an error could stop some ranks while the others wait for them.
        """
        if self._has_warned or (self._num_suspected > 0 and not request.is_outdated()):
            return
        self._num_suspected += 1
        # A harmless edit may come in every step, so the comparisons get rarer.
        if self._num_suspected.bit_count() == 1 and request.has_other_norm():
            self._has_warned = True
            warnings.warn(
                "the gradients were changed after clip_grad_norm_, but this algorithm clips their mean only in step(), "
                "so unlike under DDP the limit applies to the changed ones: scale or mask them before you clip",
                stacklevel=1,
            )

    def _covers(self, with_gradients: set[torch.Tensor]) -> bool:
        if isinstance(self._algorithm, EarlyAverage) and self._algorithm.is_averaged:
            return False  # The mean is in `.grad` already, where torch can clip it.
        # The optimizer may have parameters that the algorithm takes on only in the coming step.
        own = {
            *self._algorithm.parameters.parameters,
            *parameters_of(self._algorithm.optimizer),
        } - self._local
        return bool(with_gradients) and with_gradients == {
            parameter for parameter in own if parameter.grad is not None
        }

    def _take(self, parameters: list[torch.Tensor], limit: float, norm: torch.Tensor) -> None:
        """Records the limit for the step."""
        earlier = self.request
        if earlier is not None and not earlier.is_outdated():
            limit = min(limit, earlier.limit)
            earlier = None
        self.request = _Request(parameters, limit, norm)
        if earlier is not None:
            warnings.warn(
                f"rank {self._algorithm.communicator.rank} did not call step() after clip_grad_norm_, which under this "
                "algorithm returns each rank's own norm, so the other ranks may have stepped and its scheduler and "
                "collective calls may now lag: "
                + remedy("always call step() after clipping, and pass skip_non_finite=True")
                + ". If it only accumulates gradients, the earlier clip has no effect: clip after the last backward()",
                stacklevel=4,
            )


def _gradients_of(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    return [gradient for parameter in parameters if (gradient := parameter.grad) is not None]


@uncompiled
def clip_later(
    original: Callable[..., Any],
    parameters: torch.Tensor | Iterable[torch.Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    *arguments: Any,
    **keywords: Any,
) -> torch.Tensor:
    """Replaces `clip_grad_norm_`. It leaves the clipping to an algorithm if one trains exactly these parameters."""
    parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
    only_measures = math.isinf(max_norm)
    can_wait = float(norm_type) == 2.0 or only_measures
    for clipping in list(_in_use):
        with_gradients = [parameter for parameter in parameters if parameter.grad is not None]
        if can_wait and clipping._covers(set(with_gradients)):
            norm = torch.nn.utils.get_total_norm(_gradients_of(parameters), norm_type, *arguments, **keywords)
            if not only_measures:  # One rank may log the norm by itself, which must not count as an edit.
                clipping._take(with_gradients, float(max_norm), norm)
            return norm
    return original(parameters, max_norm, norm_type, *arguments, **keywords)
