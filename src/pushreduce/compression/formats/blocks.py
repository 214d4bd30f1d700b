"""The base class of formats that encode blocks of values, each with a scale of its own."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.wire_format import WireFormat, scratch, tiles

_SCALE = torch.float32


class BlockFormat(WireFormat):
    """A format whose payload holds for each block its codes, followed by its float32 scale."""

    code_bytes: int
    """The size of a block's codes, which is a multiple of 4."""

    @abstractmethod
    def _decode_blocks(
        self, codes: torch.Tensor, scales: torch.Tensor, out: torch.Tensor, alpha: float | None
    ) -> None:
        """Decodes `codes` and `scales` into `out` [blocks, block_elements]. `alpha` is as in `decode`."""

    def num_bytes(self, num_elements: int) -> int:
        return -(-num_elements // self.block_elements) * (self.code_bytes + _SCALE.itemsize)

    def decode(self, payload: torch.Tensor, out: torch.Tensor, *, alpha: float | None = None) -> None:
        for tile in tiles(out):
            with self._writing_blocks(out[tile]) as blocks:
                self._decode_blocks(*self._fields(payload, tile), blocks, alpha)

    def leave_errors(self, payload: torch.Tensor, values: torch.Tensor, blocks: np.ndarray | None) -> None:
        if blocks is None or not len(blocks) or (blocks[-1] + 1) * self.block_elements > len(values):
            super().leave_errors(payload, values, blocks)
            return
        index = torch.from_numpy(blocks)
        if not values.is_cpu:
            index = pinned_memory.copy_of(index).to(values.device, non_blocking=True)
        whole = values[: (blocks[-1] + 1) * self.block_elements].view(-1, self.block_elements)
        fields = *self._fields(payload, slice(0, len(values))), whole
        codes, scales, errors = (field.index_select(0, index) for field in fields)
        self._decode_blocks(codes, scales, errors, -1.0)
        whole.index_copy_(0, index, errors)

    def _as_blocks(self, values: torch.Tensor) -> torch.Tensor:
        """Returns a view [blocks, block_elements], or a copy with zeros at its end if the last block is short."""
        if num_missing := -len(values) % self.block_elements:
            padded = scratch("padded", values, len(values) + num_missing)
            padded[: len(values)].copy_(values)
            padded[len(values) :].zero_()
            values = padded
        return values.view(-1, self.block_elements)

    @contextmanager
    def _writing_blocks(self, values: torch.Tensor) -> Iterator[torch.Tensor]:
        """Provides the result of `_as_blocks`, and makes sure that the changes to it reach `values`."""
        blocks = self._as_blocks(values)
        yield blocks
        if blocks.numel() > len(values):
            values.copy_(blocks.view(-1)[: len(values)])

    def _fields(self, payload: torch.Tensor, elements: slice) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the codes and the scales of a range of the values."""
        blocks = slice(elements.start // self.block_elements, -(-elements.stop // self.block_elements))
        records = payload.view(-1, self.code_bytes + _SCALE.itemsize)[blocks]
        return records[:, : self.code_bytes], records[:, self.code_bytes :].view(_SCALE)
