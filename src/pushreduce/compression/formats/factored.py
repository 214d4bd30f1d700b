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
from pushreduce.compression.matrices import first_right

_BITS_OF_DIRECTIONS = 0.25
"""The bits per value that the directions may take."""
_MAX_DIRECTIONS = 16
_ROTATION_SIZE = 32
"""The scales leave few outliers, so a whole block's rotation would take twice as long for about the same error."""
_LARGEST_LEVEL = 127
_RANGE_OF_UNITS = 64
"""The largest ratio of two directions' units. With it, the sums of `_MAX_DIRECTIONS` products fit float32 exactly."""
_SCALE = torch.float8_e5m2
_LARGEST_SCALE, _SMALLEST_SCALE = 2.0**15, 2.0**-14
_TINY = 2.0**-90
_FILLER = 2.0**-10
"""Stands in Y where the value does not matter. A zero would keep `Quantised` from rotating the block."""
_EXPONENT_BITS = 0x7F800000
_ALIGNMENT = 8


class _Factors(NamedTuple):
    """What a payload holds of a stack of matrices [count, rows, columns], apart from Y."""

    direction_units: torch.Tensor
    """The factor on each direction. Like the next field, it is a power of two."""
    scale_unit: torch.Tensor
    left: torch.Tensor
    """L^T [count, directions, rows]. A CPU multiplies thin matrices much faster in this orientation."""
    right: torch.Tensor
    row_scales: torch.Tensor
    column_scales: torch.Tensor


class _Stack:
    """Consecutive matrices of one shape, which are encoded together."""

    def __init__(self, count: int, num_rows: int, num_columns: int) -> None:
        self.shape = count, num_rows, num_columns
        self.num_elements = count * num_rows * num_columns
        affordable = round(_BITS_OF_DIRECTIONS * num_rows * num_columns / (8 * (num_rows + num_columns)))
        rank = min(max(affordable, 1), _MAX_DIRECTIONS)
        self._fields = [
            (torch.float32, (count, rank, 1)),
            (torch.float32, (count, 1, 1)),
            (torch.int8, (count, rank, num_rows)),
            (torch.int8, (count, rank, num_columns)),
            (_SCALE, (count, num_rows, 1)),
            (_SCALE, (count, 1, num_columns)),
        ]
        self._sizes = [dtype.itemsize * int(np.prod(shape)) for dtype, shape in self._fields]
        self._sizes.append(-sum(self._sizes) % _ALIGNMENT)
        self.num_bytes = sum(self._sizes)

    def factors_in(self, payload: torch.Tensor) -> _Factors:
        """Returns views of this stack's part of a payload."""
        pieces = zip(payload.split_with_sizes(self._sizes), self._fields, strict=False)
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
        self._rounding = Quantised(bits, rotation_size=_ROTATION_SIZE)
        self._stacks = [_Stack(len(list(equal)), *shape) for shape, equal in groupby(shapes)]
        lengths = [stack.num_elements for stack in self._stacks]
        self._lengths = [*lengths, -sum(lengths) % self._rounding.block_elements]
        self.block_elements = sum(self._lengths)
        rest_bytes = self._rounding.num_bytes(self.block_elements)
        self._sizes = [*(stack.num_bytes for stack in self._stacks), rest_bytes, -rest_bytes % _ALIGNMENT]

    def num_bytes(self, num_elements: int) -> int:
        return -(-num_elements // self.block_elements) * sum(self._sizes)

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        self.encode_and_leave_errors(values.clone(), payload, None)

    def encode_and_leave_errors(
        self, values: torch.Tensor, payload: torch.Tensor, blocks: np.ndarray | None
    ) -> None:
        for block, stacks, codes in self._blocks(values, payload.zero_()):
            for matrices, factors in stacks:
                _remove_directions(matrices, factors)
                _divide_by_scales(matrices, factors)
            padding = block[len(block) - self._lengths[-1] :].fill_(_FILLER)
            self._rounding.encode_and_leave_errors(block, codes, None)
            for matrices, factors in stacks:
                _multiply_by_scales(matrices, factors)
            padding.zero_()

    def decode(self, payload: torch.Tensor, out: torch.Tensor, *, alpha: float | None = None) -> None:
        decoded = out if alpha is None else scratch("factored values", out)
        for block, stacks, codes in self._blocks(decoded, payload):
            self._rounding.decode(codes, block)
            for matrices, factors in stacks:
                _multiply_by_scales(matrices, factors)
                matrices.add_(_directions(factors, like=matrices))
            block[len(block) - self._lengths[-1] :].zero_()
        if alpha is not None:
            out.add_(decoded, alpha=alpha)

    def _blocks(
        self, values: torch.Tensor, payload: torch.Tensor
    ) -> Iterator[tuple[torch.Tensor, list[tuple[torch.Tensor, _Factors]], torch.Tensor]]:
        """Yields each block of the values, its stacks of matrices with their factors, and the payload of its Y."""
        pairs = zip(values.view(-1, self.block_elements), payload.view(-1, sum(self._sizes)), strict=True)
        for block, message in pairs:
            *fields, codes, _ = message.split_with_sizes(self._sizes)
            *pieces, _ = block.split_with_sizes(self._lengths)
            stacks = zip(self._stacks, pieces, fields, strict=True)
            yield (
                block,
                [(piece.view(each.shape), each.factors_in(field)) for each, piece, field in stacks],
                codes,
            )


def _remove_directions(matrices: torch.Tensor, factors: _Factors) -> None:
    """Writes L, R and their units to `factors`, and subtracts L R^T from the matrices."""
    count, rank, num_columns = factors.right.shape
    transposed = matrices.mT
    start = _start_of_iteration(rank, num_columns, matrices.dtype, matrices.device).expand(count, -1, -1)
    sketch = start.bmm(transposed)
    right = sketch.div_(_largest(sketch, dim=2)).bmm(matrices)
    right.div_(_largest(right, dim=2))  # Two products with X in a row might leave the range of float32.
    basis = torch.linalg.qr(right.bmm(transposed).mT).Q.mul_(_rows_without_zeros(matrices)).mT
    left_units = _largest(basis, dim=2).div_(_LARGEST_LEVEL)
    left = basis.div_(left_units).round_()
    right = left.bmm(matrices).mul_(left_units.square_())
    units = _power_of_two_above(_largest(right, dim=2).div_(_LARGEST_LEVEL))
    torch.maximum(units, units.amax(1, keepdim=True).div_(_RANGE_OF_UNITS), out=factors.direction_units)
    factors.left.copy_(left)
    factors.right.copy_(right.div_(factors.direction_units).round_())
    matrices.sub_(_directions(factors, like=matrices))


def _directions(factors: _Factors, *, like: torch.Tensor) -> torch.Tensor:
    """Returns L R^T in scratch memory. It is exact even if products are taken in bfloat16, which holds each level."""
    right = factors.right.to(like.dtype).mul_(factors.direction_units)
    return torch.bmm(factors.left.to(like.dtype).mT, right, out=_scratch_like(like))


def _multiply_by_scales(matrices: torch.Tensor, factors: _Factors) -> None:
    matrices.mul_(factors.row_scales.to(matrices.dtype).mul_(factors.scale_unit))
    matrices.mul_(factors.column_scales.to(matrices.dtype).div_(_LARGEST_SCALE))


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
    column_means = row_inverses.mT.bmm(magnitudes).div_(has_row.sum(1, keepdim=True).clamp_(min=1))
    column_unit = _power_of_two_above(_largest(column_means, dim=2))
    column_means.div_(column_unit).mul_(_LARGEST_SCALE)
    columns = _round_scales(column_means, factors.column_scales).mul_(column_unit / _LARGEST_SCALE)
    has_column = columns > 0
    torch.mul(row_unit, column_unit, out=factors.scale_unit)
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
    rank: int, num_columns: int, dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Returns the fixed random directions [rank, num_columns] from which the power iteration starts."""
    with torch.inference_mode(False):
        start = first_right(0, num_columns, rank, seed=0).T.to(dtype).contiguous()
        return start if device.type == "cpu" else pinned_memory.copy_of(start).to(device, non_blocking=True)
