"""The interface between a communicator and the formats in which it can send values.

The two 16-bit formats are here because `compressed_average.py` can leave a mean in their dtype. All others are in
`compression/formats`.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from copy import copy

import numpy as np
import torch

_CPU_TILE_ELEMENTS = 1 << 18
"""A CPU works on this many elements at a time, so that the intermediate results stay in its cache."""

_thread = threading.local()


class WireFormat(ABC):
    """A lossy encoding of float32 or float64 values as bytes. It has no state, and works on any device.

    A value that is not finite is decoded as one that is not finite, possibly together with the rest of its block.
    A payload holds one block after the other, so it can be cut between blocks.
    """

    name: str
    """The value of the `compression` setting that selects this format."""
    block_elements: int = 1
    """The number of values that are encoded together. A shorter block at the end is padded with zeros."""
    is_sparse: bool = False
    """Whether most values are left out. Every rank then sends all to all, because their mean is denser than each."""
    counts_senders: bool = False
    """Whether a sparse format divides each sum by the number of ranks that sent that value, instead of by all."""
    error_blocks: np.ndarray | None = None
    """The blocks whose errors an average leaves in its buffer, in ascending order. None stands for all."""

    def with_errors_of(self, blocks: np.ndarray) -> WireFormat:
        """Returns this format for a caller that needs only some errors. That saves about a third of the decoding."""
        result = copy(self)
        result.error_blocks = blocks
        return result

    def encode_and_leave_errors(
        self, values: torch.Tensor, payload: torch.Tensor, blocks: np.ndarray | None
    ) -> None:
        """Runs `encode` and `leave_errors`. A format may override it to share work between the two."""
        self.encode(values, payload)
        self.leave_errors(payload, values, blocks)

    def leave_errors(self, payload: torch.Tensor, values: torch.Tensor, blocks: np.ndarray | None) -> None:
        """Subtracts `payload` from the `values` that it encodes, at least in the given blocks of those or in all."""
        if blocks is None or len(blocks):
            self.decode(payload, values, alpha=-1.0)

    @abstractmethod
    def num_bytes(self, num_elements: int) -> int:
        """Returns the size of the payload of `num_elements` values."""

    @abstractmethod
    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        """Writes `values` [num_elements] to `payload`, a uint8 tensor [num_bytes] that is aligned to its values."""

    @abstractmethod
    def decode(self, payload: torch.Tensor, out: torch.Tensor, *, alpha: float | None = None) -> None:
        """Writes the values in `payload` to `out` [num_elements], or adds `alpha` times them if that is given.

        Without `alpha`, all types of hardware give the same bits, which keeps the replicas of a model identical.
        """


class HalfPrecision(WireFormat):
    """Rounds each value to `dtype`, usually bfloat16 or float16. Values outside its range become infinite."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.dtype = dtype
        self.name = str(dtype).removeprefix("torch.")

    def num_bytes(self, num_elements: int) -> int:
        return self.dtype.itemsize * num_elements

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        # Only some versions of torch round float64 in one step, and a replay must round as its run did.
        payload.view(self.dtype).copy_(values.to(torch.promote_types(self.dtype, torch.float32)))

    def decode(self, payload: torch.Tensor, out: torch.Tensor, *, alpha: float | None = None) -> None:
        values = payload.view(self.dtype)
        if alpha is None:
            out.copy_(values)
            return
        for tile in tiles(out):  # With mixed dtypes, `add_` would allocate a converted copy of all values.
            out[tile].add_(scratch("widened", out[tile]).copy_(values[tile]), alpha=alpha)


def tiles(values: torch.Tensor) -> Iterator[slice]:
    """Splits `values` [num_elements] into the ranges to work on at a time. Each starts at a block's boundary."""
    length = _CPU_TILE_ELEMENTS if values.device.type == "cpu" else max(1, len(values))
    return (slice(start, min(start + length, len(values))) for start in range(0, len(values), length))


def scratch(
    purpose: str, like: torch.Tensor, num_elements: int | None = None, dtype: torch.dtype | None = None
) -> torch.Tensor:
    """Returns an uninitialised vector on the device of `like`, by default with its length and dtype.

    On a CPU, a thread gets the same memory again for the same purpose, because fresh memory costs a page fault per
    4 KiB. On a GPU, torch's allocator already reuses memory.
    """
    length = len(like) if num_elements is None else num_elements
    dtype = dtype or like.dtype
    if like.device.type != "cpu":
        return torch.empty(length, dtype=dtype, device=like.device)
    kept = vars(_thread)
    if (memory := kept.get(purpose)) is None or len(memory) < length * dtype.itemsize:
        with torch.inference_mode(False):  # Otherwise only that mode could write to it.
            memory = kept[purpose] = torch.empty(length * dtype.itemsize, dtype=torch.uint8, device="cpu")
    return memory[: length * dtype.itemsize].view(dtype)
