"""The definition of the factored format in plain torch. It serves CPUs, and GPUs that cannot run the kernels.

Decoding gives the same bits on all hardware. The sums of whole numbers in the rotation and in L R^T are exact, and so
are their products with the scales. Only the additions of those terms round, element by element and in a fixed order.

A *hole* is a value of the gradient that is zero or not finite. It arrives as zero or NaN, and its residual waits for a
later gradient. An empty row or column has a scale of zero. A block with other holes is *plain*: it is not rotated,
and spends one of its codes on them. In 8 bits, all blocks are plain.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from functools import cache

import torch
from torch.nn.functional import pad

from pushreduce.compression.factored.layout import (
    BLOCK,
    GROUP,
    MAX_RANK,
    PLAIN_BITS,
    Fields,
    Matrix,
    round_up,
)

REACH = {8: 1.0, 4: 0.96, 3: 0.87, 2: 0.74}
"""By the bits, the share of a block's largest magnitude that the levels cover, for the least error on normal values."""
LARGEST_RESIDUAL = {8: 0.3, 4: 0.3, 3: 0.5, 2: 1.0}
"""By the bits, the largest norm of a residual relative to its gradient's, which rounding alone stays well below.

A larger residual is shrunk. It holds the errors of a spike, which must not return after the script has clipped that.
"""
TINY = 2.0**-80
"""The smallest scale. It keeps subnormal numbers, which some hardware takes for zero, out of the decoding."""
RIDGE = 1e-5
"""The share of its squared norm below which a direction counts as dependent on the others, and fades out."""
RANGE_OF_UNITS = 16
"""The largest ratio of two directions' units. With it, the sums in L R^T have at most 22 bits."""
SCALE_SHIFT, SCALE_BIAS = 21, 4 * (127 - 30)
"""A column's scale is the float32 number with the bits (code + bias) << shift, or 0 for the code 0."""
BELOW_STEP = (1 << 17) - 1
"""The bits of a float32 number that the step of a plain block lacks."""
SKETCH_PERIOD = 64
"""The number of rows after which the random signs of the first guess at the directions repeat."""
_CACHED_ELEMENTS = 1 << 17
_LANES = (0x0001000100010001, 0x0000000100000001, 1)
"""The lowest bit of each part of a 64-bit word that is divided into four, two and one."""


def encode(
    gradient: torch.Tensor, residual: torch.Tensor, matrix: Matrix, bits: int, record: torch.Tensor
) -> None:
    """Writes the sum of a matrix's gradient and residual to its record, and leaves the errors in the residual.

    Args:
        gradient, residual: the whole bucket, and its float32 residual.
    """
    fields = _fields_in(record, matrix, bits)
    own, rest = matrix.view(gradient).float(), matrix.view(residual)
    norm = _norm(own)
    is_lost = present = None
    if _may_be(~norm.isfinite()):
        is_lost = ~own.isfinite()
        own = own.masked_fill(is_lost, 0.0)
        norm = _norm(own)
    if any(_may_be(own[rows].abs().amin() == 0) for rows in _slabs(own)):
        present = torch.ne(own, 0, out=torch.empty_like(own))
        waiting = rest.addcmul(rest, present, value=-1)
        rest.mul_(present)
    keep = (LARGEST_RESIDUAL[bits] * norm / _norm(rest).clamp(min=TINY)).clamp(max=1.0).float()
    (rest.mul_(keep) if _may_be(keep < 1) else rest).add_(own)

    if bits != PLAIN_BITS:
        _find_directions(own, rest, norm.clamp(TINY, 1 / TINY**1.5).reciprocal().float(), fields)
        rest.addmm_(fields.left.float().T, fields.right * fields.units, alpha=-1)
    if present is not None:
        rest.mul_(present)
    block_sums = _find_scales(rest, fields.scales)
    scales = _scales_of(fields.scales)
    is_plain = torch.full_like(block_sums, bits == PLAIN_BITS, dtype=torch.bool)
    has_lost = torch.zeros_like(is_plain) if is_lost is None else _blocks(is_lost).any(2, keepdim=True)
    if present is not None:
        # In an empty row or column, the scales and the directions give zero without a code.
        has_column = fields.scales.bool() | fields.right.any(0)
        has_row = block_sums.bool() | fields.left.any(0)[:, None, None]
        holes = (1 - present).mul_(has_column.float())
        is_plain |= has_lost | (has_row & _blocks(holes).amax(2, keepdim=True).bool())
    for rows in _slabs(rest):
        escapes = (
            1 - _blocks(present[rows]) if present is not None and _may_be(is_plain[rows].any()) else None
        )
        _round_rest(rest[rows], scales, is_plain[rows], has_lost[rows], escapes, bits, _rows_of(fields, rows))
    if present is not None:
        rest.add_(waiting)


def decode(records: torch.Tensor, matrix: Matrix, bits: int, factor: float, out: torch.Tensor) -> None:
    """Writes `factor` times the sum of a matrix's records [senders, bytes] to its part of the bucket `out`."""
    senders = [_fields_in(record, matrix, bits) for record in records]
    rights = [fields.right * fields.units for fields in senders]
    scales = [_scales_of(fields.scales) for fields in senders]
    mean = matrix.view(out)
    for rows in _slabs(mean):
        total = mean.new_zeros(mean[rows].shape, dtype=torch.float32)
        for fields, right, own_scales in zip(senders, rights, scales, strict=True):
            total.add_(_decoded(_rows_of(fields, rows), right, own_scales, bits))
        torch.mul(total, factor, out=mean[rows])


def _find_directions(
    gradient: torch.Tensor, x: torch.Tensor, inverse_norm: torch.Tensor, fields: Fields
) -> None:
    """Writes L, R and their units, by one step of power iteration from random sums of the gradient's rows."""
    rank, num_rows = fields.left.shape
    whole = num_rows - num_rows % SKETCH_PERIOD
    folded = gradient[:whole].unflatten(0, (whole // SKETCH_PERIOD, SKETCH_PERIOD)).sum(0)
    folded[: num_rows - whole] += gradient[whole:]
    sketch = sketch_signs(x.device)[:rank] @ folded.mul_(inverse_norm)
    basis = (sketch @ x.T).mul_(inverse_norm).double()
    # The Gram matrix squares the ratios of the singular values once more, so one pass would lose the small ones.
    for _ in range(2):
        gram = basis @ basis.T
        gram.diagonal().mul_(1 + RIDGE).add_(1e-30)
        basis = torch.linalg.solve_triangular(torch.linalg.cholesky_ex(gram).L, basis, upper=False)
    left_units = basis.abs().amax(1, keepdim=True).div_(127).clamp_(min=1e-15)
    left = fields.left.copy_(basis.div_(left_units).round_()) * left_units.square_().float()
    right = left @ x
    units = right.abs().amax(1, keepdim=True).div_(127).clamp_(min=TINY)
    units = torch.maximum(units, units.amax() / RANGE_OF_UNITS)
    fields.units.view(torch.int32).copy_(units.view(torch.int32).bitwise_or(0x7FFFFF).add_(1))
    fields.right.copy_(right.div_(fields.units).round_())


def _find_scales(rest: torch.Tensor, codes: torch.Tensor) -> torch.Tensor:
    """Writes each column's mean magnitude relative to its blocks', and returns the blocks' sums of magnitudes."""
    block_sums, column_sums = [], rest.new_zeros(())
    for rows in _slabs(rest):
        magnitudes = _blocks(rest[rows].abs())
        block_sums.append(magnitudes.sum(2, keepdim=True))
        column_sums = column_sums + magnitudes.mul_(BLOCK / block_sums[-1].clamp(min=TINY)).sum(0)
    means = column_sums.view(-1)[: len(codes)] / len(rest)
    codes.copy_(((means.view(torch.int32) >> SCALE_SHIFT) - SCALE_BIAS).clamp_(1, 255).mul_(means > 0))
    return torch.cat(block_sums)


def _round_rest(
    rest: torch.Tensor,
    scales: torch.Tensor,
    is_plain: torch.Tensor,
    has_lost: torch.Tensor,
    escapes: torch.Tensor | None,
    bits: int,
    fields: Fields,
) -> None:
    """Writes the codes and the steps of some rows, and subtracts what they stand for.

    The levels of a rotated block are the odd numbers between -2^bits and 2^bits. Those of a plain block are the even
    ones, and its code 0 marks a hole. The last bit of a plain block's step says that its holes are NaN.

    Args:
        is_plain, has_lost: which blocks are plain, and which have values that are not finite [rows, blocks, 1].
        escapes: 1 at the holes [rows, blocks, BLOCK], or None if no plain block has any.
    """
    half, plain = 2 ** (bits - 1), is_plain.float()
    y = _blocks(rest * torch.where(scales > 0, scales.reciprocal(), 0.0))
    y = _rotated(y, rotation(y.device), is_plain)
    spacing = y.abs().amax(2, keepdim=True).mul_(REACH[bits] / half).clamp_(min=TINY)
    # A spacing that a step can hold exactly spares 8 bits a second rounding error of their own size.
    spacing.view(torch.int32).bitwise_or_(BELOW_STEP).add_(1)
    codes = y.mul_(spacing.reciprocal()).add(half + plain / 2).floor_().clamp_(0, 2 * half - 1)
    if _may_be(is_plain.any()):
        codes.clamp_(min=plain)
    levels = torch.add(1 - 2 * half - plain, codes, alpha=2)
    levels.flatten(1)[:, round_up(len(scales), GROUP) :] = 0
    if escapes is not None:
        codes.addcmul_(codes, escapes.mul_(plain), value=-1)
    # With the least-squares step, the error is never larger than the values, which keeps the residual bounded.
    squares = torch.linalg.vector_norm(levels, dim=2, keepdim=True).square_().clamp_(min=1)
    steps = y.mul_(levels).sum(2, keepdim=True).div_(squares).mul_(spacing)
    steps = torch.where(is_plain, -steps.clamp(min=TINY), steps.mul(steps >= GROUP * TINY) / GROUP)
    stored = steps.bfloat16().view(torch.int16)
    fields.steps.copy_(torch.where(is_plain, stored & -2 | has_lost, stored & 0x7FFF))
    _pack(codes.flatten(1), bits, fields.codes)
    rest.addcmul_(_stepped(levels, fields.steps)[:, : len(scales)], scales, value=-1)


def _decoded(fields: Fields, right: torch.Tensor, scales: torch.Tensor, bits: int) -> torch.Tensor:
    """Returns some rows of one sender's matrix."""
    is_plain = fields.steps < 0
    unpacked = _unpack(fields.codes, bits)
    codes = _blocks(unpacked.float())
    levels = torch.add(1 - 2**bits - is_plain.float(), codes, alpha=2)
    values = (fields.left.float().T @ right).addcmul_(
        _stepped(levels, fields.steps)[:, : len(scales)], scales
    )
    if _may_be(is_plain.any()) and _may_be(unpacked.amin() == 0):
        present = codes.add_(1 - is_plain.float()).clamp_(max=1)
        if _may_be((has_lost := is_plain & (fields.steps & 1).bool()).any()):
            present.masked_fill_(has_lost & (present == 0), torch.nan)
        values.mul_(present.flatten(1)[:, : len(scales)])
    return values


def _stepped(levels: torch.Tensor, steps: torch.Tensor) -> torch.Tensor:
    """Returns the blocks' levels, rotated back and multiplied by their steps [rows, padded columns]."""
    rotated = _rotated(levels, rotation(levels.device).T, steps < 0)
    return rotated.mul_(steps.view(torch.bfloat16).abs().float()).flatten(1)


def _rotated(blocks: torch.Tensor, matrix: torch.Tensor, is_plain: torch.Tensor) -> torch.Tensor:
    """Multiplies each group by a matrix, except in plain blocks. The result may be `blocks` itself."""
    if not _may_be(~is_plain.all()):
        return blocks
    rotated = (blocks.view(-1, GROUP) @ matrix).view_as(blocks)
    return rotated.lerp_(blocks, is_plain.float()) if _may_be(is_plain.any()) else rotated


def _pack(codes: torch.Tensor, bits: int, packed: torch.Tensor) -> None:
    """Joins every eight codes into a word, whose bytes go to the planes of `packed`."""
    in_bytes = codes.to(torch.int16).to(torch.uint8)  # A CPU takes three times as long in one conversion.
    if bits == 8:
        packed[0] = in_bytes[:, : packed.shape[2]]
        return
    words = in_bytes.view(torch.int64)
    for step, lanes in enumerate(_LANES):
        words.bitwise_or_(words >> ((8 - bits) << step)).bitwise_and_(lanes * ((1 << (2 * bits << step)) - 1))
    packed.copy_(in_bytes.view(len(codes), -1, 8)[:, : packed.shape[2], :bits].permute(2, 0, 1))


def _unpack(packed: torch.Tensor, bits: int) -> torch.Tensor:
    """Returns the codes with one byte each [rows, padded columns]."""
    if bits == 8:
        return packed[0]
    words = packed[-1].long()
    for plane in reversed(range(bits - 1)):
        words = torch.add(packed[plane].long(), words, alpha=256, out=words)
    for step, lanes in zip((2, 1, 0), (_LANES[1], _LANES[0], 0x0101010101010101), strict=True):
        words.bitwise_or_(words << ((8 - bits) << step)).bitwise_and_(lanes * ((1 << (bits << step)) - 1))
    return words.view(torch.uint8)


def _fields_in(record: torch.Tensor, matrix: Matrix, bits: int) -> Fields[torch.Tensor]:
    """Returns views of a matrix's record."""
    places = zip(matrix.field_offsets(bits), matrix.field_bytes(bits), strict=False)
    units, steps, left, right, scales, codes = (record[start : start + size] for start, size in places)
    return Fields(
        units.view(torch.float32).unsqueeze(1),
        steps.view(torch.int16).view(matrix.rows, -1, 1),
        left.view(torch.int8).view(matrix.rank(bits), matrix.rows),
        right.view(torch.int8).view(matrix.rank(bits), matrix.columns),
        scales,
        codes.view(1 if bits == 8 else bits, matrix.rows, -1),
    )


def _rows_of(fields: Fields, rows: slice) -> Fields:
    return fields._replace(steps=fields.steps[rows], left=fields.left[:, rows], codes=fields.codes[:, rows])


def _scales_of(codes: torch.Tensor) -> torch.Tensor:
    return ((codes.int() + SCALE_BIAS) << SCALE_SHIFT).view(torch.float32).mul_(codes > 0)


def _blocks(rows: torch.Tensor) -> torch.Tensor:
    """Returns rows as [rows, blocks, BLOCK], with zeros after their ends. It is a view if they need none."""
    missing = -rows.shape[1] % BLOCK
    return (pad(rows, (0, missing)) if missing else rows).contiguous().view(len(rows), -1, BLOCK)


def _slabs(matrix: torch.Tensor) -> Iterator[slice]:
    """Yields ranges of rows whose intermediate results stay in a CPU's cache."""
    height = max(_CACHED_ELEMENTS // matrix.shape[1], 8) if matrix.is_cpu else len(matrix)
    return (slice(first, first + height) for first in range(0, len(matrix), height))


def _norm(values: torch.Tensor) -> torch.Tensor:
    """Returns the norm in float64, however large or small the values are."""
    norm: torch.Tensor = torch.linalg.vector_norm(values)
    if _may_be(~((norm > 1e-12) & (norm < 1e18))):
        norm = torch.linalg.vector_norm(values, dtype=torch.float64)
    return norm.double()


def _may_be(condition: torch.Tensor) -> bool:
    """Lets a CPU skip the work for a rare case. A GPU always does it, because asking would cost a wait."""
    return not condition.is_cpu or bool(condition)


@cache
def rotation(device: torch.device) -> torch.Tensor:
    """Returns Hadamard's matrix with fixed random signs in its rows. With its transpose, it multiplies by `GROUP`."""
    signs = _random_signs(GROUP)
    rows = [
        [signs[row] * (-1) ** (row & column).bit_count() for column in range(GROUP)] for row in range(GROUP)
    ]
    return _constant(rows, device)


@cache
def sketch_signs(device: torch.device) -> torch.Tensor:
    """Returns fixed random signs [MAX_RANK, SKETCH_PERIOD]."""
    return _constant(_random_signs(MAX_RANK * SKETCH_PERIOD), device).view(MAX_RANK, -1)


def _random_signs(count: int) -> list[int]:
    generator = random.Random(0)
    return [2 * generator.getrandbits(1) - 1 for _ in range(count)]


def _constant(values: Sequence[object], device: torch.device) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.float32, device="cpu").to(device)
