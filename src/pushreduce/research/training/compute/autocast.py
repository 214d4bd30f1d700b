"""Mixed-precision forward passes (`--autocast`), including on CPUs without 16-bit instructions.

On such CPUs, torch multiplies 16-bit matrices with plain loops, many times slower than float32 matrices. Hardware with
the instructions multiplies the rounded inputs, accumulates in float32 and rounds the result. `RoundedProducts` does the
same with the float32 kernels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from pushreduce import torch_private

_PRODUCTS = (functional.linear, functional.conv2d, functional.scaled_dot_product_attention)


def precision_on(device: torch.device, setting: str) -> str:
    """Returns what a value of --autocast means on a device. Older GPUs only emulate bfloat16, which is slow."""
    if setting != "auto":
        return setting
    return (
        "bfloat16"
        if device.type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)
        else "none"
    )


def is_imitated(device: torch.device, setting: str) -> bool:
    """Returns whether `autocast` needs `RoundedProducts`."""
    precision = precision_on(device, setting)
    return (
        precision != "none"
        and device.type == "cpu"
        and not torch_private.cpu_supports(getattr(torch, precision))
    )


@contextmanager
def autocast(device: torch.device, precision: str) -> Iterator[None]:
    """Runs a float32 model's forward pass in `precision`, which is a value of --autocast."""
    if (precision := precision_on(device, precision)) == "none":
        yield
        return
    rounding = RoundedProducts() if is_imitated(device, precision) else nullcontext()
    with torch.autocast(device.type, getattr(torch, precision)), rounding:
        yield


class RoundedProducts(TorchFunctionMode):
    """Runs linear layers, convolutions and attention with float32 kernels on inputs rounded to the autocast dtype.

    The results have the autocast dtype. Gradients flow back through the same casts, so they are rounded at the same
    points as under autocast. The one difference is that the attention weights stay in float32. Tensors saved for the
    backward pass are float32, so this mode saves no memory.

    Two cases are left to torch: compiled models, because the compiler would drop the casts, and
    `nn.MultiheadAttention`,
    because a `TorchFunctionMode` does not see the calls inside it.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if func not in _PRODUCTS or torch.compiler.is_compiling() or not _is_cast(*args, *kwargs.values()):
            return func(*args, **kwargs)
        dtype = torch.get_autocast_dtype("cpu")

        def rounded(value: Any) -> Any:
            is_real = isinstance(value, torch.Tensor) and value.is_floating_point()
            return value.to(dtype).float() if is_real else value

        with torch.autocast("cpu", enabled=False):
            return func(*map(rounded, args), **{name: rounded(value) for name, value in kwargs.items()}).to(
                dtype
            )


def _is_cast(*arguments: Any) -> bool:
    """Returns whether autocast would cast these arguments in the current context."""
    has_float64 = any(getattr(argument, "dtype", None) == torch.float64 for argument in arguments)
    return torch.is_autocast_enabled("cpu") and not has_float64
