"""The format for gradient matrices in 4, 3 or 2 bits: leading directions, row and column scales, and a rounded rest.

A matrix X is sent as L R^T + (r c^T) * Y. The thin factors L and R hold its leading directions in 8 bits, and take away
much of its norm. The scales r and c, also in 8 bits, even out the rows and columns of what remains, because Adam moves
a weight with small gradients as far as any other. Y is rotated and rounded by `Quantised`.

Decoding gives the same bits on all hardware. The sums in L R^T are exact, and all else is rounded element by element.
A zero arrives as zero: empty rows and columns have a scale of zero, and a row with further zeros gets no directions.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import groupby
from typing import NamedTuple

import numpy as np
import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.wire_format import WireFormat, scratch
from pushreduce.compression.formats.quantised import Quantised
from pushreduce.compression.matrices import first_right, times

_BITS_OF_DIRECTIONS = 0.25
"""The bits per value that the directions may take."""
_MAX_DIRECTIONS = 16
_LARGEST_LEVEL = 127
_RANGE_OF_UNITS = 64
"""The largest ratio of two directions' units. With it, the sums of `_MAX_DIRECTIONS` products fit float32 exactly."""
_SCALE = torch.float8_e5m2
_LARGEST_SCALE, _SMALLEST_SCALE = 2.0**15, 2.0**-14
_TINY = 2.0**-100
_FILLER = 2.0**-10
"""Stands in Y where the value does not matter. A zero would keep `Quantised` from rotating the block."""
_EXPONENT_BITS = 0x7F800000
_ALIGNMENT = 8


class _Factors(NamedTuple):
    """What a payload holds of a stack of matrices [count, rows, columns], apart from Y."""

    units: torch.Tensor
    """Powers of two [count, 1, directions + 1], one for each column of R and the last for the scales."""
    left: torch.Tensor
    right: torch.Tensor
    row_scales: torch.Tensor
    column_scales: torch.Tensor


class _Stack:
    """Consecutive matrices of one shape, which are encoded together."""

    def __init__(self, count: int, num_rows: int, num_columns: int) -> None:
        self.shape = count, num_rows, num_columns
        self.num_elements = count * num_rows * num_columns
        affordable = round(_BITS_OF_DIRECTIONS * num_rows * num_columns / (8 * (num_rows + num_columns)))
        self.rank = rank = min(max(affordable, 1), _MAX_DIRECTIONS)
        self._fields = [
            (torch.float32, (count, 1, rank + 1)),
            (torch.int8, (count, num_rows, rank)),
            (torch.int8, (count, num_columns, rank)),
            (_SCALE, (count, num_rows, 1)),
            (_SCALE, (count, 1, num_columns)),
        ]
        self._sizes = [dtype.itemsize * int(np.prod(shape)) for dtype, shape in self._fields]
        self._sizes.append(-sum(self._sizes) % _ALIGNMENT)
        self.num_bytes = sum(self._sizes)

    def factors_in(self, payload: torch.Tensor) -> _Factors:
        """Returns views of this stack's part of a payload."""
        pieces = zip(payload.split(self._sizes), self._fields, strict=False)
        return _Factors(*(piece.view(dtype).view(shape) for piece, (dtype, shape) in pieces))


class Factored(WireFormat):
    """Encodes blocks that each hold matrices of the given shapes, one after the other and followed by padding.

    Args:
        shapes: the rows and columns of each matrix. Neighbours of equal shape share their kernels.
        is_gathered: see `WireFormat`. Two ranks send as many bytes either way, and gathering saves a rounding.
    """

    def __init__(self, bits: int, shapes: Sequence[tuple[int, int]], *, is_gathered: bool) -> None:
        self.name = f"{bits}bit:factored"
        self.is_gathered = is_gathered
        self._rounding = Quantised(bits, is_rotated=True)
        self._stacks = [_Stack(len(list(equal)), *shape) for shape, equal in groupby(shapes)]
        lengths = [stack.num_elements for stack in self._stacks]
        self._lengths = [*lengths, -sum(lengths) % self._rounding.block_elements]
        self.block_elements = sum(self._lengths)
        rest_bytes = self._rounding.num_bytes(self.block_elements)
        self._sizes = [*(stack.num_bytes for stack in self._stacks), rest_bytes, -rest_bytes % _ALIGNMENT]

    def num_bytes(self, num_elements: int) -> int:
        return -(-num_elements // self.block_elements) * sum(self._sizes)

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        for block, factors, codes in self._blocks(values, payload.zero_()):
            rest = scratch("factored rest", block)
            for matrices, own_rest, own in zip(
                self._matrices(block), self._matrices(rest), factors, strict=True
            ):
                _remove_directions(matrices, own, out=own_rest)
                _divide_by_scales(own_rest, own)
            rest[len(rest) - self._lengths[-1] :].fill_(_FILLER)
            self._rounding.encode(rest, codes)

    def decode(self, payload: torch.Tensor, out: torch.Tensor, *, alpha: float | None = None) -> None:
        for block, factors, codes in self._blocks(out, payload):
            decoded = block if alpha is None else scratch("factored rest", block)
            self._rounding.decode(codes, decoded)
            for matrices, own in zip(self._matrices(decoded), factors, strict=True):
                matrices.mul_(own.row_scales.to(out.dtype).mul_(own.units[..., -1:]))
                matrices.mul_(own.column_scales.to(out.dtype).div_(_LARGEST_SCALE))
                matrices.add_(_directions(own, out=_scratch_like(matrices)))
            decoded[len(decoded) - self._lengths[-1] :].zero_()
            if alpha is not None:
                block.add_(decoded, alpha=alpha)

    def _blocks(
        self, values: torch.Tensor, payload: torch.Tensor
    ) -> Iterator[tuple[torch.Tensor, list[_Factors], torch.Tensor]]:
        """Yields each block of the values, with its stacks' factors and the payload of its Y."""
        pairs = zip(values.view(-1, self.block_elements), payload.view(-1, sum(self._sizes)), strict=True)
        for block, message in pairs:
            *pieces, codes, _ = message.split(self._sizes)
            yield (
                block,
                [stack.factors_in(piece) for stack, piece in zip(self._stacks, pieces, strict=True)],
                codes,
            )

    def _matrices(self, block: torch.Tensor) -> list[torch.Tensor]:
        pieces = zip(block.split(self._lengths), self._stacks, strict=False)
        return [piece.view(stack.shape) for piece, stack in pieces]


def _remove_directions(matrices: torch.Tensor, factors: _Factors, *, out: torch.Tensor) -> None:
    """Writes L, R and their units to `factors`, and X - L R^T to `out`."""
    start = _start_of_iteration(*factors.right.shape[1:], matrices.dtype, matrices.device)
    right = times(matrices.mT, times(matrices, start))
    right.div_(_largest(right, dim=1))  # A third product with X might leave the range of float32.
    basis = torch.linalg.qr(times(matrices, right)).Q.mul_(_rows_without_zeros(matrices))
    left_units = _largest(basis, dim=1).div_(_LARGEST_LEVEL)
    left = basis.div_(left_units).round_()
    right = times(matrices.mT, left).mul_(left_units.square_())
    units = _power_of_two_above(_largest(right, dim=1).div_(_LARGEST_LEVEL))
    units = torch.maximum(units, units.amax(2, keepdim=True).div_(_RANGE_OF_UNITS))
    factors.units[..., :-1] = units
    factors.left.copy_(left)
    factors.right.copy_(right.div_(units).round_())
    torch.sub(matrices, _directions(factors, out=out), out=out)


def _directions(factors: _Factors, *, out: torch.Tensor) -> torch.Tensor:
    """Writes L R^T to `out`. It is exact even if products are taken in bfloat16, which holds each level."""
    right = factors.right.to(out.dtype).mul_(factors.units[..., :-1])
    return torch.bmm(factors.left.to(out.dtype), right.mT, out=out)


def _rows_without_zeros(matrices: torch.Tensor) -> torch.Tensor:
    """Returns which rows have no zero outside the columns that are entirely zero [count, rows, 1]."""
    magnitudes = torch.abs(matrices, out=_scratch_like(matrices))
    is_empty = magnitudes.amax(1, keepdim=True).eq_(0)
    return magnitudes.add_(is_empty).amin(2, keepdim=True).ne_(0)


def _divide_by_scales(rest: torch.Tensor, factors: _Factors) -> None:
    """Writes r, c and their unit to `factors`, and turns `rest` into Y, whose magnitudes are about 1."""
    magnitudes = torch.abs(rest, out=_scratch_like(rest))
    row_means = magnitudes.mean(2, keepdim=True)
    row_unit = _power_of_two_above(_largest(row_means, dim=1)).div_(_LARGEST_SCALE)
    rows = _round_scales(row_means.div_(row_unit), factors.row_scales).mul_(row_unit)
    has_row = rows > 0
    row_inverses = torch.where(has_row, rows.reciprocal_(), 0.0)
    column_means = (row_inverses.mT @ magnitudes).div_(has_row.sum(1, keepdim=True).clamp_(min=1))
    column_unit = _power_of_two_above(_largest(column_means, dim=2))
    column_means.div_(column_unit).mul_(_LARGEST_SCALE)
    columns = _round_scales(column_means, factors.column_scales).mul_(column_unit / _LARGEST_SCALE)
    has_column = columns > 0
    factors.units[..., -1:] = row_unit * column_unit
    rest.mul_(row_inverses).mul_(torch.where(has_column, columns.reciprocal_(), 0.0))
    if not rest.is_cpu or not (has_row.all() and has_column.all()):  # A GPU would have to be waited for.
        rest.add_(~has_row * _FILLER).add_(~has_column * _FILLER)


def _round_scales(scales: torch.Tensor, field: torch.Tensor) -> torch.Tensor:
    """Writes the scales to a field of the payload, and returns them as a receiver reads them. Only 0 becomes 0."""
    return field.copy_(scales.clamp(min=_SMALLEST_SCALE).mul_(scales > 0)).to(scales.dtype)


def _largest(values: torch.Tensor, dim: int) -> torch.Tensor:
    """Returns the largest magnitudes along a dimension, but nothing so small that it could not be divided by."""
    return values.abs().amax(dim, keepdim=True).clamp_(min=_TINY)


def _power_of_two_above(values: torch.Tensor) -> torch.Tensor:
    """Returns the next larger power of two of each positive value, in float32. NaN gives infinity."""
    return values.float().view(torch.int32).bitwise_and(_EXPONENT_BITS).view(torch.float32).mul_(2)


def _scratch_like(matrices: torch.Tensor) -> torch.Tensor:
    return scratch("factored stack", matrices.view(-1)).view_as(matrices)


@cache
def _start_of_iteration(
    num_columns: int, rank: int, dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Returns the fixed random directions [num_columns, rank] from which the power iteration starts."""
    with torch.inference_mode(False):
        start = first_right(0, num_columns, rank, seed=0).to(dtype)
        return start if device.type == "cpu" else pinned_memory.copy_of(start).to(device, non_blocking=True)
