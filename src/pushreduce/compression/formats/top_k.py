"""Block top-k: of every 4096 values, only those of the largest magnitude are sent.

Each takes 16 bits: 12 for its position in the block, and 4 for its value as a level from -7 to 7.
"""

from __future__ import annotations

import torch

from pushreduce.communication.interface.wire_format import scratch, tiles
from pushreduce.compression.formats.blocks import BlockFormat

_POSITION_BITS = 12
_LARGEST_LEVEL = 7


class TopK(BlockFormat):
    """Keeps `fraction` of each block, rounded to an even number of values and at least 2.

    Raises:
        ValueError: if the fraction is not above 0 and at most 1.
    """

    block_elements = 1 << _POSITION_BITS
    is_sparse = True

    def __init__(self, fraction: float, *, counts_senders: bool = False) -> None:
        if not 0 < fraction <= 1:
            raise ValueError(f"top-k keeps a fraction above 0 and at most 1, not {fraction:g}")
        self.name = f"topk:{fraction:g}"
        self.counts_senders = counts_senders
        self._num_kept = 2 * max(1, round(fraction * self.block_elements / 2))
        self.code_bytes = 2 * self._num_kept

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        for tile in tiles(values):
            self._encode_blocks(self._as_blocks(values[tile]), *self._fields(payload, tile))

    def _encode_blocks(self, values: torch.Tensor, codes: torch.Tensor, scales: torch.Tensor) -> None:
        """Encodes `values` [blocks, block_elements] into `codes` [blocks, code_bytes] and `scales` [blocks, 1]."""
        magnitudes = torch.abs(values, out=scratch("levels", values.view(-1)).view_as(values))
        largest, positions = magnitudes.topk(self._num_kept, sorted=False)  # NaN counts as the largest.
        scales.copy_(largest.amax(1, keepdim=True).div_(_LARGEST_LEVEL))
        levels = values.gather(1, positions).div_(scales).round_().nan_to_num_()
        levels = levels.clamp_(-_LARGEST_LEVEL, _LARGEST_LEVEL).long()
        codes.view(torch.int16).copy_(positions.add_(levels, alpha=self.block_elements))

    def _decode_blocks(
        self, codes: torch.Tensor, scales: torch.Tensor, out: torch.Tensor, alpha: float | None
    ) -> None:
        entries = codes.view(torch.int16).long()
        positions = entries.bitwise_and(self.block_elements - 1)
        kept = entries.bitwise_right_shift_(_POSITION_BITS).to(out.dtype).mul_(scales)
        if alpha is None:
            out.zero_().scatter_(1, positions, kept)
        else:
            out.scatter_add_(1, positions, kept.mul_(alpha))
