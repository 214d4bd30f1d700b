"""Makes a linear collective call differentiable, such as a sum over the ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from pushreduce.uncompiled import uncompiled

_Call = Callable[[torch.Tensor], torch.Tensor]


@uncompiled
def differentiable_call(call: _Call, tensor: torch.Tensor, *, backward: _Call) -> torch.Tensor:
    """Returns `call(tensor)`. In the backward pass, `backward` turns that result's gradient into the tensor's."""
    # The call stays outside the autograd function, in which a simulated rank cannot wait.
    with torch.no_grad():
        result = call(tensor)
    attached: torch.Tensor = _AttachBackward.apply(tensor, lambda: result, backward)
    return attached


class _AttachBackward(torch.autograd.Function):
    """Connects a finished result to its input. As a tensor argument, the result would come back as a read-only view."""

    @staticmethod
    def forward(
        context: Any, tensor: torch.Tensor, get_result: Callable[[], torch.Tensor], backward: _Call
    ) -> torch.Tensor:
        context.backward_call = backward
        return get_result()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return context.backward_call(gradient), None, None
