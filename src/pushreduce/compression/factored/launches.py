"""Gives the kernels their table of a bucket's pieces, and launches them. Importing it needs Triton."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

import numpy as np
import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.compression.factored import definition, kernels
from pushreduce.compression.factored.layout import (
    BLOCK,
    MAX_RANK,
    PLAIN_BITS,
    Matrix,
    Piece,
    record_offsets,
    round_up,
)

_TILE_ROWS = kernels.TILE_ROWS.value
# The results do not depend on fused multiply-adds, but Triton warns unless it is told whether to use them.
_FOR_TILES = {"num_warps": 4, "enable_fp_fusion": True}
_FOR_MATRICES = {"num_warps": 8, "enable_fp_fusion": True}


class KernelCodec:
    """The codec of some pieces in Triton. It queues work on the current stream, and never waits for the device."""

    def __init__(self, pieces: Sequence[Piece], bits: int, device: torch.device) -> None:
        self._bits = bits
        *offsets, self.num_bytes = record_offsets(pieces, bits)
        # The matrices come first, so that the kernels which ignore vectors only need fewer programs.
        placed = sorted(zip(pieces, offsets, strict=True), key=lambda pair: not isinstance(pair[0], Matrix))
        matrices = [piece for piece, _ in placed if isinstance(piece, Matrix)]
        first_rows = [*accumulate((round_up(each.rows, _TILE_ROWS) for each in matrices), initial=0)]
        first_columns = [*accumulate((round_up(each.columns, BLOCK) for each in matrices), initial=0)]
        counts = [_num_tiles(piece) for piece, _ in placed]
        first_tiles = [*accumulate(counts, initial=0)]
        table = np.zeros((len(placed), kernels.NUM_ENTRIES.value), np.int64)
        for number, (piece, offset) in enumerate(placed):
            if isinstance(piece, Matrix):
                lines = first_rows[number], first_columns[number]
                fields = [offset + field for field in piece.field_offsets(bits)[:-1]]
                table[number] = [*piece, piece.rank(bits), first_tiles[number], *lines, *fields]
            else:
                columns = [kernels.START, kernels.COLUMNS, kernels.FIRST_TILE, kernels.UNITS]
                entries = piece.start, piece.stop - piece.start, first_tiles[number], offset
                table[number, [column.value for column in columns]] = entries
        self._table = _on_device(table, device)
        self._tiles = _on_device(np.repeat(np.arange(len(placed), dtype=np.int32), counts), device)
        self._num_matrices = len(matrices)
        self._num_matrix_tiles = first_tiles[len(matrices)]
        num_rows, num_columns = first_rows[-1], first_columns[-1]
        self._scratch_lengths = [
            round_up(length, 4)
            for length in (
                4 * len(matrices),
                MAX_RANK * len(matrices),
                MAX_RANK * num_columns,
                MAX_RANK * num_rows,
                MAX_RANK * num_columns,
                num_columns + 1,
            )
        ]

    def encode(self, gradient: torch.Tensor, residual: torch.Tensor, message: torch.Tensor) -> None:
        scratch = residual.new_zeros(sum(self._scratch_lengths)).split_with_sizes(self._scratch_lengths)
        squares, gains, sketch, basis, right, column_sums = scratch
        squares = squares.view(torch.float64)
        table, device = self._table, gradient.device
        tiled = table, self._tiles, gradient, residual
        largest = definition.LARGEST_RESIDUAL[self._bits]
        if self._num_matrices:
            by_tile, by_matrix = (self._num_matrix_tiles,), (self._num_matrices,)
            kernels.measure[by_tile](*tiled, definition.sketch_signs(device), squares, sketch, **_FOR_TILES)
            if self._bits != PLAIN_BITS:
                kernels.project[by_tile](*tiled, squares, sketch, basis, largest, **_FOR_TILES)
                kernels.round_left[by_matrix](table, basis, gains, message, **_FOR_MATRICES)
                kernels.project_back[by_tile](*tiled, squares, gains, right, message, largest, **_FOR_TILES)
                kernels.round_right[by_matrix](table, right, message, **_FOR_MATRICES)
            kernels.sum_columns[by_tile](*tiled, squares, column_sums, message, largest, **_FOR_TILES)
        rotation, reach = definition.rotation(device), definition.REACH[self._bits]
        kernels.round_rest[(len(self._tiles),)](
            *tiled, squares, column_sums, rotation, message, largest, reach, self._bits, **_FOR_TILES
        )

    def decode(self, messages: torch.Tensor, factor: float, out: torch.Tensor) -> None:
        rotation = definition.rotation(out.device)
        kernels.decode[(len(self._tiles),)](
            self._table,
            self._tiles,
            messages,
            rotation,
            out,
            len(messages),
            messages.stride(0),
            factor,
            self._bits,
            **_FOR_TILES,
        )


def _num_tiles(piece: Piece) -> int:
    if isinstance(piece, Matrix):
        return -(-piece.rows // _TILE_ROWS) * -(-piece.columns // BLOCK)
    return -(-(piece.stop - piece.start) // (_TILE_ROWS * BLOCK))


def _on_device(table: np.ndarray, device: torch.device) -> torch.Tensor:
    values = torch.from_numpy(table)
    return values if device.type == "cpu" else pinned_memory.copy_of(values).to(device, non_blocking=True)
