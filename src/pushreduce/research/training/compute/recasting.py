"""Keeps autocast from holding a 16-bit copy of every weight until the backward pass.

FSDP frees a layer's gathered weights after its forward pass, but not their casts, which together are as large as half
of the whole float32 model. FSDP's own mixed precision avoids them. It would also round the weights of embeddings and
norms, so that a sharded run would differ from an unsharded one. Frozen weights are not covered, because
`train` stores those in 16 bits.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import reduce
from typing import Any

import torch
from torch import Tensor, nn

from pushreduce import torch_private


def cast_weights_twice(model: nn.Module) -> None:
    """Makes the backward passes of `model` cast its weights again, in place of saving the casts of the forward pass."""
    during_pass = ExitStack()

    def begin(*_: object) -> None:
        during_pass.callback(torch.set_autocast_cache_enabled, torch.is_autocast_cache_enabled())
        torch.set_autocast_cache_enabled(False)
        during_pass.enter_context(torch.autograd.graph.saved_tensors_hooks(_pack, lambda make: make()))

    model.register_forward_pre_hook(begin)
    model.register_forward_hook(lambda *_: during_pass.close(), always_call=True)


def _pack(tensor: Tensor) -> Callable[[], Tensor]:
    """Returns a function that makes the tensor again if it is a cast of a weight, or a transposed one."""
    node: Any = tensor.grad_fn
    if is_transposed := node is not None and node.name() == "TBackward0":
        node, _ = node.next_functions[0]
    dtypes: list[torch.dtype] = []
    while node is not None and node.name() == "ToCopyBackward0":  # `RoundedProducts` casts there and back.
        dtypes.insert(0, torch_private.dtype_of_output(node))
        node, _ = node.next_functions[0]
    if not (
        dtypes
        and isinstance(weight := getattr(node, "variable", None), nn.Parameter)
        and weight.device == tensor.device
    ):
        return tensor.detach().detach  # A reference to its graph would be a cycle.

    def cast() -> Tensor:
        result = reduce(Tensor.to, dtypes, weight.detach())
        return result.t() if is_transposed else result

    return cast
