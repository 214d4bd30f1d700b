"""Allocates host memory for a GPU's copies. It is pinned as far as the system allows, which under WSL2 is not far.

Ordinary memory gives the same results, because CUDA has finished with it when a call for a copy returns.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

import torch

_MARK = "pushreduce_serves_gpu"


def empty(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    try:
        return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
    except RuntimeError as error:
        if "out of memory" not in str(error):
            raise
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    use_unpinned(tensor)
    return tensor


def copy_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a copy that keeps a dense layout, such as channels last."""
    strides = torch.empty_like(tensor, device="meta").stride()
    return empty([tensor.numel()], tensor.dtype).as_strided(tensor.shape, strides).copy_(tensor)


def use_unpinned(tensor: torch.Tensor) -> None:
    """Lets memory that could not be pinned take the same path as pinned memory, which other ranks may have."""
    setattr(tensor.untyped_storage(), _MARK, True)
    warnings.warn(
        "CUDA cannot pin more host memory, so copies to and from the GPU are slower: free some memory, or raise "
        "`ulimit -l`. Under WSL2, the limit is fixed, so give your loaders pin_memory=False",
        stacklevel=1,
    )


def serves_gpu(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor is pinned, or was meant to be."""
    return tensor.is_pinned() or hasattr(tensor.untyped_storage(), _MARK)
