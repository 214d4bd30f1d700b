"""The cross-entropy of a language model's output layer, computed a few positions at a time.

With 128,000 tokens in the vocabulary, the logits of 2,048 positions take 1 GB, and autograd would keep three such
tensors. Here each chunk's gradients are computed at once, so that its logits are neither kept nor computed twice.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from pushreduce.workloads.components.loss import at_least_float32

_LOGITS_PER_CHUNK = 2**25


@torch.compiler.disable
def summed_loss(
    loss_of: Callable[..., Tensor], hidden: Tensor, targets: Tensor, weights: list[Tensor]
) -> Tensor:
    """Returns the sum of `loss_of(hidden[chunk], targets[chunk], *weights)` over the chunks.

    Args:
        hidden: The input of the output layer, [positions, width].
        weights: Its matrix [vocabulary, width], and possibly its bias.
    """
    inputs = [each if torch.is_grad_enabled() else each.detach() for each in (hidden, *weights)]
    loss: Tensor = _SummedLoss.apply(loss_of, targets, *inputs)
    return loss


class _SummedLoss(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, loss_of: Callable[..., Tensor], targets: Tensor, hidden: Tensor, *weights: Tensor
    ) -> Tensor:
        wants_hidden, *wanted = ctx.needs_input_grad[2:]
        leaves = [each.detach().requires_grad_(wants) for each, wants in zip(weights, wanted, strict=True)]
        total, of_hidden = at_least_float32(hidden.new_zeros(())), []
        size = max(1, _LOGITS_PER_CHUNK // len(weights[0]))
        for rows, its_targets in zip(hidden.split(size), targets.split(size), strict=True):
            chunk = rows.detach().requires_grad_(wants_hidden)
            with torch.enable_grad():
                loss = loss_of(chunk, its_targets, *leaves)
            if loss.requires_grad:
                loss.backward()
            of_hidden.append(chunk.grad)
            total = total + loss.detach()
        ctx.gradients = [torch.cat(of_hidden) if wants_hidden else None, *(each.grad for each in leaves)]
        return total

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, factor: Tensor) -> Any:
        gradients, ctx.gradients = ctx.gradients, None
        return None, None, *(each if each is None else each.mul_(factor) for each in gradients)
