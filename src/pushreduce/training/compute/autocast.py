"""Forward passes in 16 bits (`--autocast`), also on processors that have no instructions for them.

There torch multiplies such matrices by plain loops, many times as slowly as those of float32. Hardware that has the
instructions multiplies rounded numbers, sums in float32 and rounds the sum: so can the kernels of float32.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

_PRODUCTS = (functional.linear, functional.conv2d, functional.scaled_dot_product_attention)


@contextmanager
def autocast(device: torch.device, precision: str) -> Iterator[None]:
    """Around a forward pass of a float32 model; `precision` is "none", "bfloat16" or "float16"."""
    if precision == "none":
        yield
        return
    dtype = getattr(torch, precision)
    is_native = device.type != "cpu" or _processor_multiplies(dtype)
    with torch.autocast(device.type, dtype), nullcontext() if is_native else RoundedProducts():
        yield


def _processor_multiplies(dtype: torch.dtype) -> bool:
    if not torch.backends.mkldnn.is_available():
        return False
    if dtype == torch.bfloat16:
        return torch.ops.mkldnn._is_mkldnn_bf16_supported()
    return torch.ops.mkldnn._is_mkldnn_fp16_supported()


class RoundedProducts(TorchFunctionMode):
    """Linear layers, convolutions and attention of arguments rounded to autocast's type, by float32's kernels.

    Results have that type. Gradients pass the same casts backward, and are rounded where autocast's are. Only inside
    attention is less rounded: its weights stay float32. What backward needs is kept in float32: no memory is saved.

    Left to torch are compiled models, from which the compiler would drop the casts, and `nn.MultiheadAttention`, into
    which a mode does not see.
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
            return func(*map(rounded, args), **{name: rounded(each) for name, each in kwargs.items()}).to(
                dtype
            )


def _is_cast(*arguments: Any) -> bool:
    """Whether autocast would cast them here."""
    has_float64 = any(getattr(each, "dtype", None) == torch.float64 for each in arguments)
    return torch.is_autocast_enabled("cpu") and not has_float64
