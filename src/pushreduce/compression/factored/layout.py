"""Cuts a bucket into the matrices and vectors that the format encodes, and places their fields in the message.

A message is one record for each piece, in the bucket's order. The message of some consecutive pieces is therefore a
range of the message of all.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from math import prod
from typing import NamedTuple

import torch

GROUP = 16
"""The number of neighbours in a row that are rotated together."""
BLOCK = 128
"""The number of neighbours in a row that share a step."""
MAX_RANK = 16
PLAIN_BITS = 8
"""This width is fine enough without directions and rotations, which are most of the arithmetic."""
_BITS_OF_DIRECTIONS = 0.25
"""The bits per value that the directions may take."""
_MIN_ELEMENTS = 1024
_MIN_SIDE = 4
_MAX_ELEMENTS = 1 << 22
"""Larger matrices are cut between their rows, which bounds the temporary memory and the work of one GPU thread."""
_MAX_WIDTH_PER_ROW = 256
"""A tensor such as a stack of experts' matrices takes further dimensions as rows until it is no wider than this."""
_CUT_ROWS = 32
"""A matrix is cut at multiples of so many rows, which pay for their columns' scales."""
_ALIGNMENT = 16


class Span(NamedTuple):
    """Consecutive rows of one gradient, which begin at an offset in the bucket."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        return self.start + self.rows * self.columns

    @property
    def is_matrix(self) -> bool:
        """Whether it is so large that directions and scales take only a few bits."""
        return self.rows * self.columns >= _MIN_ELEMENTS and min(self.rows, self.columns) >= _MIN_SIDE


class Vector(NamedTuple):
    """Values that are too few for directions and scales, such as biases. They travel in bfloat16."""

    start: int
    stop: int

    def num_bytes(self, bits: int) -> int:
        return round_up(2 * (self.stop - self.start), _ALIGNMENT)


class Fields[T](NamedTuple):
    """The parts of a matrix's record, in their order."""

    units: T
    """float32 [rank, 1]: the factor on each direction, which is a power of two."""
    steps: T
    """int16 [rows, blocks, 1]: each block's scale in bfloat16. Its sign bit says that the block is not rotated."""
    left: T
    """int8 [rank, rows]"""
    right: T
    """int8 [rank, columns]"""
    scales: T
    """uint8 [columns]: each column's scale, as six bits of exponent and two of mantissa."""
    codes: T
    """uint8 [rows, padded columns] in 8 bits, and otherwise [bits, rows, padded columns / 8]."""


class Matrix(NamedTuple):
    """A span as it is encoded."""

    start: int
    rows: int
    columns: int
    is_turned: bool
    """Whether it is the span's transpose, which needs less padding."""

    @property
    def stop(self) -> int:
        return self.start + self.rows * self.columns

    def rank(self, bits: int) -> int:
        """Returns the number of leading directions."""
        if bits == PLAIN_BITS:
            return 0
        affordable = round(_BITS_OF_DIRECTIONS * self.rows * self.columns / (8 * (self.rows + self.columns)))
        return min(max(affordable, 1), MAX_RANK)

    def view(self, bucket: torch.Tensor) -> torch.Tensor:
        """Returns this matrix's part of a bucket [rows, columns]."""
        values = bucket[self.start : self.stop]
        return (
            values.view(self.columns, self.rows).T if self.is_turned else values.view(self.rows, self.columns)
        )

    def field_bytes(self, bits: int) -> Fields[int]:
        """Returns the size of each field, without the padding that aligns the next one."""
        rows, columns, rank = self.rows, self.columns, self.rank(bits)
        return Fields(
            units=4 * rank,
            steps=2 * rows * -(-columns // BLOCK),
            left=rank * rows,
            right=rank * columns,
            scales=columns,
            codes=rows * round_up(columns, GROUP) * bits // 8,
        )

    def field_offsets(self, bits: int) -> list[int]:
        """Returns where each field begins in the record, followed by the record's size."""
        return [*accumulate((round_up(size, _ALIGNMENT) for size in self.field_bytes(bits)), initial=0)]

    def num_bytes(self, bits: int) -> int:
        return self.field_offsets(bits)[-1]


type Piece = Matrix | Vector


def round_up(number: int, unit: int) -> int:
    return -(-number // unit) * unit


def spans_of(tensors: Sequence[torch.Tensor]) -> list[Span]:
    """Returns the spans of dense tensors that lie one after the other in a bucket, each in its memory order."""
    spans = []
    start = 0
    for tensor in tensors:
        by_stride = sorted(zip(tensor.stride(), tensor.shape, strict=True), reverse=True)
        sizes = [size for _, size in by_stride if size != 1]
        depth = 1
        while depth < len(sizes) - 1 and prod(sizes[depth:]) > _MAX_WIDTH_PER_ROW * prod(sizes[:depth]):
            depth += 1
        if tensor.numel():
            spans.append(Span(start, prod(sizes[:depth]), prod(sizes[depth:])))
        start += tensor.numel()
    return spans


def cuts_of(spans: Sequence[Span], start: int, stop: int, count: int) -> list[int]:
    """Returns the `count` + 1 bounds that divide a range of the bucket about equally, between rows."""
    starts = [span.start for span in spans]

    def nearest_cut(offset: int) -> int:
        span = spans[bisect_right(starts, offset) - 1]
        row = round((offset - span.start) / (span.columns * _CUT_ROWS)) * _CUT_ROWS
        if 2 * (offset - span.start) > span.stop - span.start and span.rows - row < _CUT_ROWS:
            row = span.rows
        return min(max(span.start + min(row, span.rows) * span.columns, start), stop)

    if start == stop:
        return [start] * (count + 1)
    return [start, *(nearest_cut(start + (stop - start) * part // count) for part in range(1, count)), stop]


def pieces_of(spans: Sequence[Span], start: int, stop: int) -> list[Piece]:
    """Returns the pieces between two results of `cuts_of`."""
    pieces: list[Piece] = []
    for span in spans:
        first, end = max(span.start, start), min(span.stop, stop)
        if first >= end:
            continue
        if (own := Span(first, (end - first) // span.columns, span.columns)).is_matrix:
            pieces += _matrices_of(own)
        elif pieces and isinstance(pieces[-1], Vector):
            pieces[-1] = Vector(pieces[-1].start, end)
        else:
            pieces.append(Vector(first, end))
    return pieces


def _matrices_of(span: Span) -> Iterator[Matrix]:
    count = max(min(-(-span.rows * span.columns // _MAX_ELEMENTS), span.rows // _CUT_ROWS), 1)
    bounds = [span.rows * part // count // _CUT_ROWS * _CUT_ROWS for part in range(count)]
    for first, end in pairwise([*bounds, span.rows]):
        start = span.start + first * span.columns
        straight = Matrix(start, end - first, span.columns, is_turned=False)
        turned = Matrix(start, span.columns, end - first, is_turned=True)
        # A transpose is slower to read, so it must save a notable part of the bytes.
        yield turned if turned.num_bytes(2) < 0.9 * straight.num_bytes(2) else straight


def record_offsets(pieces: Sequence[Piece], bits: int) -> list[int]:
    """Returns where each piece's record begins in the message, followed by the message's size."""
    return [*accumulate((piece.num_bytes(bits) for piece in pieces), initial=0)]
