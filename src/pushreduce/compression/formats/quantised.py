"""Quantisation to 8, 4, 3, 2 or 1 bit per value, with a scale for every 256 values.

A block x is sent as whole-numbered levels q and a scale s. The scale is the least-squares fit s = <x, q> / <q, q>, so
the error is never larger than x, whatever its distribution. Error feedback needs that to keep the residual bounded.

A zero always arrives as zero, so a weight that no worker changes gets no error from the others in its block. A block
with a zero is therefore not rotated, and has zero among its levels. The sign of its scale tells the receiver.
"""

from __future__ import annotations

import math
import random
from functools import cache

import numpy as np
import torch

from pushreduce.communication.interface.wire_format import scratch, tiles
from pushreduce.compression.formats.blocks import BlockFormat

_STEP_PER_MEAN_MAGNITUDE = {1: 1.25, 2: 1.25, 3: 0.75}
"""By the bits, the even spacing that has about the least error for normally distributed values (Max, 1960)."""

_WORDS = {4: torch.int16, 2: torch.int32, 1: torch.int64}
"""For each number of bits, the integer type that has one byte for every code that fits into a byte."""

_MASKS_OF_THREE_BITS = (0x0707070707070707, 0x003F003F003F003F, 0x00000FFF00000FFF, 0xFFFFFF)
"""The places of eight such codes in a word, in groups of 1, 2, 4 and 8."""

_NEGLIGIBLE = 2.0**-40
"""Up to this fraction of its block's largest magnitude, a float64 value counts as zero. Otherwise a replay could take
other levels than the run did, where only one of them has a rounding error in place of a zero.
"""
_SHRINKAGE = 2.0**-15
"""A block's products with its levels are multiplied by this, so that their sum cannot overflow."""
_SIDE = 16
ROTATION_SIZE = _SIDE * _SIDE


class Quantised(BlockFormat):
    """Rounds values to evenly spaced levels.

    With 8 and 4 bits, the levels include zero and reach the block's largest magnitude. With 2 bits they are -3, -1, 1
    and 3, and with 1 bit they are -1 and 1. In a block with a zero, 2 bits give -2, 0 and 2. With 1 bit, such a block
    has 0 and either 2 or -2, which the last bit of its scale selects. With 3 bits, the levels are the odd numbers
    from -7 to 7, or the even ones in a block with a zero.

    Args:
        is_rotated: whether each block is first rotated, which spreads its outliers over all its values.
    """

    block_elements = ROTATION_SIZE

    def __init__(self, bits: int, *, is_rotated: bool = False) -> None:
        self._bits = bits
        self._is_rotated = is_rotated
        self.name = f"{bits}bit" + (":hadamard" if self._is_rotated else "")
        self.code_bytes = self.block_elements * bits // 8
        self._largest_code = 2**bits - (2 if bits >= 4 else 1)
        self._always_keeps_zeros = bits >= 4 and not self._is_rotated

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        for tile in tiles(values):
            self._quantise(self._as_blocks(values[tile]), *self._fields(payload, tile), len(values[tile]))

    def encode_and_leave_errors(
        self, values: torch.Tensor, payload: torch.Tensor, blocks: np.ndarray | None
    ) -> None:
        if blocks is not None:
            super().encode_and_leave_errors(values, payload, blocks)
            return
        for tile in tiles(values):
            codes, scales = self._fields(payload, tile)
            with self._writing_blocks(values[tile]) as errors:
                levels = self._quantise(errors, codes, scales, len(values[tile]))
                self._decode_levels(levels, scales, self._blocks_with_zero(scales), errors, -1.0)

    def _quantise(
        self, values: torch.Tensor, codes: torch.Tensor, scales: torch.Tensor, num_values: int
    ) -> torch.Tensor:
        """Encodes each row of `values` as one block into `codes` and `scales`, and returns the levels.

        The elements after the first `num_values` are padding, which need not stay zero.
        """
        memory = scratch("unrounded", values.view(-1)).view_as(values)
        has_zero = self._find_zeros(values, memory, num_values)
        if self._is_rotated:
            rotated = rotate(values)
            values = rotated if has_zero is None else torch.where(has_zero, values, rotated, out=rotated)
        tiny = torch.finfo(values.dtype).tiny
        is_falling = None
        if self._bits >= 4:
            steps = _extreme_magnitudes(values, memory, math.inf).div_(self._largest_code / 2)
        else:
            magnitudes = torch.abs(values, out=memory)
            steps = magnitudes.mean(1, keepdim=True).mul_(_STEP_PER_MEAN_MAGNITUDE[self._bits])
            if has_zero is not None:
                # The sum of squares over the sum of magnitudes gives the same step for normally distributed values,
                # however many zeros are among them.
                shares = magnitudes.div_(magnitudes.sum(1, keepdim=True).clamp_(min=tiny)).mul_(values)
                is_falling = has_zero & (shares.sum(1, keepdim=True) < 0) if self._bits == 1 else None
                among_zeros = shares.abs_().sum(1, keepdim=True)
                if self._bits == 3:
                    among_zeros.mul_(_STEP_PER_MEAN_MAGNITUDE[3] / _STEP_PER_MEAN_MAGNITUDE[2])
                steps = torch.where(has_zero, among_zeros, steps)
        middle = self._code_of_zero(has_zero, is_falling)
        nearest = self._nearest_codes(values, steps.clamp_(min=tiny), middle, memory)
        # NaN has no integer, and gets any code. It reaches the receiver through the scale.
        in_bytes = _as_bytes(nearest)
        levels = self._centre(nearest if values.is_cpu else in_bytes, middle, values)
        self._pack(in_bytes, codes)
        norms = torch.linalg.vector_norm(levels, dim=1, keepdim=True, dtype=values.dtype)
        # A rotation and its inverse together multiply by their size.
        gain = _SHRINKAGE * (ROTATION_SIZE if self._is_rotated else 1)
        gains = gain if has_zero is None else torch.where(has_zero, -_SHRINKAGE, gain)
        zero = _scalar(0.0, values.dtype, values.device)
        products = torch.addcmul(zero, levels, values, value=_SHRINKAGE, out=memory)
        torch.div(products.sum(1, keepdim=True), norms.square_().clamp_(min=1.0).mul_(gains), out=scales)
        if has_zero is not None and is_falling is not None:
            scales.view(torch.int32).bitwise_and_(~has_zero.int()).bitwise_or_(is_falling)
        return levels

    def _nearest_codes(
        self, values: torch.Tensor, steps: torch.Tensor, middle: torch.Tensor | float, out: torch.Tensor
    ) -> torch.Tensor:
        """Writes the code of each value to `out`, as a floating-point number, and returns `out`."""
        if values.is_cpu:  # There, `addcdiv` is slower than two passes.
            torch.div(values, steps, out=out).add_(middle)
        else:
            offset = middle if isinstance(middle, torch.Tensor) else _scalar(middle, out.dtype, out.device)
            torch.addcdiv(offset, values, steps, out=out)
        out.round_()
        if self._bits < 4:  # With more bits, the levels reach the largest magnitude.
            out.clamp_(0, self._largest_code)
        if self._bits in (2, 3) and isinstance(middle, torch.Tensor):
            out.clamp_(max=2 * middle)
        return out

    def _find_zeros(self, values: torch.Tensor, memory: torch.Tensor, num_values: int) -> torch.Tensor | None:
        """Returns which blocks need other levels to keep a zero [blocks, 1], or None if none does."""
        if self._always_keeps_zeros:
            return None
        if values.dtype != torch.float64 and num_values == values.numel():
            return _unless_none_is_set(_extreme_magnitudes(values, memory, -math.inf) <= 0.0)
        torch.abs(values, out=memory)
        limits = memory.amax(1, keepdim=True).mul_(_NEGLIGIBLE) if values.dtype == torch.float64 else 0.0
        if num_values < values.numel():
            memory.view(-1)[num_values:].fill_(torch.inf)
        return _unless_none_is_set(memory.amin(1, keepdim=True) <= limits)

    def _code_of_zero(
        self, has_zero: torch.Tensor | None, is_falling: torch.Tensor | None
    ) -> torch.Tensor | float:
        """Returns the place of zero among the codes, which lies between two codes if zero is not a level."""
        middle = self._largest_code / 2
        if has_zero is None or self._bits >= 4:
            return middle
        return torch.where(has_zero, middle - 0.5 if is_falling is None else is_falling.float(), middle)

    def _decode_blocks(
        self, codes: torch.Tensor, scales: torch.Tensor, out: torch.Tensor, alpha: float | None
    ) -> None:
        unpacked = self._unpack(codes)
        has_zero = self._blocks_with_zero(scales)
        is_falling = scales.view(torch.int32) & 1 if self._bits == 1 else None
        levels = self._centre(unpacked, self._code_of_zero(has_zero, is_falling), out)
        self._decode_levels(levels, scales, has_zero, out, alpha)

    def _blocks_with_zero(self, scales: torch.Tensor) -> torch.Tensor | None:
        """Returns the result of `_find_zeros`, as a receiver reads it from the scales."""
        return None if self._always_keeps_zeros else _unless_none_is_set(scales < 0)

    def _decode_levels(
        self,
        levels: torch.Tensor,
        scales: torch.Tensor,
        has_zero: torch.Tensor | None,
        out: torch.Tensor,
        alpha: float | None,
    ) -> None:
        if self._is_rotated:  # The sums of whole numbers are exact, so their order does not matter.
            rotated = rotate_back(levels)
            levels = rotated if has_zero is None else torch.where(has_zero, levels, rotated, out=rotated)
        if has_zero is not None:
            scales = scales.abs()
        if alpha is None:
            torch.mul(levels, scales, out=out)
        else:
            out.addcmul_(levels, scales, value=alpha)

    def _centre(
        self, codes: torch.Tensor, code_of_zero: torch.Tensor | float, values: torch.Tensor
    ) -> torch.Tensor:
        """Turns the codes of `values`, which start at 0, into levels that are whole numbers.

        A GPU holds them in float16, which halves the bytes of each pass. That type has all whole numbers up to 2,048,
        which also covers the sums in a rotation of up to 4 bits.
        """
        fits_float16 = values.dtype == torch.float32 and (self._bits <= 4 or not self._is_rotated)
        dtype = torch.float16 if values.is_cuda and fits_float16 else values.dtype
        levels = scratch("levels", values.view(-1), dtype=dtype).view_as(values)
        # A GPU converts the codes while it subtracts. A CPU would allocate a converted copy.
        if values.is_cpu and codes.dtype != dtype:
            codes = levels.copy_(codes)
        torch.sub(codes, code_of_zero, out=levels)
        return levels.mul_(2) if self._bits < 4 else levels

    def _pack(self, in_bytes: torch.Tensor, packed: torch.Tensor) -> None:
        """Writes the codes to `packed` with `bits` bits each. It overwrites `in_bytes`, where each has one byte."""
        if self._bits == 8:
            packed.copy_(in_bytes)
            return
        if self._bits == 3:
            _pack_three_bits(in_bytes, packed)
            return
        words = in_bytes.view(_WORDS[self._bits])
        shifted = scratch("shifted", words.view(-1)).view_as(words)
        for shift in self._shifts():  # Each step joins neighbouring groups of codes.
            words.bitwise_or_(torch.bitwise_right_shift(words, shift, out=shifted))
        packed.copy_(words)  # This keeps the lowest byte.

    def _unpack(self, packed: torch.Tensor) -> torch.Tensor:
        """Returns the codes with one byte each."""
        if self._bits == 8:
            return packed
        if self._bits == 3:
            return _unpack_three_bits(packed)
        words = scratch("words", packed, packed.numel(), _WORDS[self._bits]).view_as(packed).copy_(packed)
        shifted = scratch("shifted", words.view(-1)).view_as(words)
        for shift in self._shifts():
            words.bitwise_or_(torch.bitwise_left_shift(words, shift, out=shifted))
        return words.view(torch.uint8).bitwise_and_(2**self._bits - 1)

    def _shifts(self) -> list[int]:
        return [(8 - self._bits) << step for step in range((8 // self._bits).bit_length() - 1)]


def _as_bytes(codes: torch.Tensor) -> torch.Tensor:
    """Converts floating-point codes to uint8."""
    flat = codes.view(-1)
    if codes.is_cpu:  # A CPU converts to int16 and then to uint8 five times as fast as directly.
        flat = scratch("narrow", flat, dtype=torch.int16).copy_(flat)
    return scratch("words", flat, dtype=torch.uint8).copy_(flat).view_as(codes)


def _pack_three_bits(codes: torch.Tensor, packed: torch.Tensor) -> None:
    """Puts every eight codes into three bytes. It overwrites `codes`, which have one byte each."""
    words = codes.view(torch.int64)
    shifted = scratch("shifted", words.view(-1)).view_as(words)
    for step in range(3):
        words.bitwise_or_(torch.bitwise_right_shift(words, 5 << step, out=shifted))
        words.bitwise_and_(_MASKS_OF_THREE_BITS[step + 1])
    packed.unflatten(1, (-1, 3)).copy_(codes.unflatten(1, (-1, 8))[..., :3])


def _unpack_three_bits(packed: torch.Tensor) -> torch.Tensor:
    words = scratch("words", packed, packed.numel() // 3, torch.int64).view(len(packed), -1).zero_()
    codes = words.view(torch.uint8)
    codes.unflatten(1, (-1, 8))[..., :3].copy_(packed.unflatten(1, (-1, 3)))
    shifted = scratch("shifted", words.view(-1)).view_as(words)
    for step in reversed(range(3)):
        words.bitwise_or_(torch.bitwise_left_shift(words, 5 << step, out=shifted))
        words.bitwise_and_(_MASKS_OF_THREE_BITS[step])
    return codes


def _extreme_magnitudes(blocks: torch.Tensor, memory: torch.Tensor, order: float) -> torch.Tensor:
    """Returns each block's largest magnitude for an `order` of inf, or its smallest for -inf [blocks, 1]."""
    if not blocks.is_cpu:  # On a CPU, this single pass is slower than two.
        norms: torch.Tensor = torch.linalg.vector_norm(blocks, order, dim=1, keepdim=True)
        return norms
    return (torch.amax if order > 0 else torch.amin)(torch.abs(blocks, out=memory), 1, keepdim=True)


def _unless_none_is_set(flags: torch.Tensor) -> torch.Tensor | None:
    """Lets a CPU skip the work for blocks with zeros. A GPU always does it, because asking would cost a wait."""
    return None if flags.device.type == "cpu" and not flags.any() else flags


def rotate(blocks: torch.Tensor) -> torch.Tensor:
    """Returns H D x for every row x of `blocks` [blocks, ROTATION_SIZE], where D holds the random signs.

    This random Hadamard rotation makes each value a sum of all. The signs are fixed, so nothing has to be agreed or
    saved. Neither direction is normalised: together they multiply by `ROTATION_SIZE`. Both return memory that the next
    call in the same thread may overwrite.
    """
    result = scratch("rotated", blocks.view(-1)).view_as(blocks)
    return _transform(blocks, result, has_signs=True)


def rotate_back(blocks: torch.Tensor) -> torch.Tensor:
    """Returns D H y for every row y of `blocks`."""
    result = scratch("rotated", blocks.view(-1)).view_as(blocks)
    # A GPU multiplies float16 so fast that only the passes count.
    if blocks.dtype == torch.float16:
        return torch.mm(blocks, _rotation(blocks.dtype, blocks.device), out=result)
    _, signs, _ = _constants(blocks.dtype, blocks.device)
    return _transform(blocks, result, has_signs=False).mul_(signs)


def _transform(blocks: torch.Tensor, out: torch.Tensor, *, has_signs: bool) -> torch.Tensor:
    """Computes H x or H D x. With x as a square matrix X, H x is h X h with a small h, an eighth of the work."""
    if blocks.dtype == torch.float32 and blocks.is_cpu and _may_multiply_in_bfloat16():
        # With this setting of the user's, only some CPUs round to bfloat16, so hosts would decode different means.
        wide = blocks.double()
        return out.copy_(_transform(wide, wide, has_signs=has_signs))
    small, _, signed = _constants(blocks.dtype, blocks.device)
    half = scratch("half rotated", blocks.view(-1))
    if has_signs:  # Each row of X gets an h that includes the row's signs, which saves a pass.
        rows = blocks.view(-1, _SIDE, _SIDE).transpose(0, 1)
        squares = torch.bmm(rows, signed, out=half.view(_SIDE, -1, _SIDE)).transpose(0, 1)
    else:
        squares = torch.mm(blocks.view(-1, _SIDE), small, out=half.view(-1, _SIDE)).view(-1, _SIDE, _SIDE)
    torch.bmm(small.expand(len(blocks), -1, -1), squares, out=out.view(-1, _SIDE, _SIDE))
    return out


def _may_multiply_in_bfloat16() -> bool:
    return bool(torch.backends.mkldnn.matmul.fp32_precision == "bf16")  # type: ignore[attr-defined]


@cache
def _constants(dtype: torch.dtype, device: torch.device) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Returns h [_SIDE, _SIDE], the signs [ROTATION_SIZE], and h times each row's signs [_SIDE, _SIDE, _SIDE]."""
    small = _hadamard(_SIDE)
    signed = _signs().reshape(_SIDE, _SIDE, 1) * small
    return (
        torch.tensor(small, dtype=dtype, device=device),
        torch.tensor(_signs(), dtype=dtype, device=device),
        torch.tensor(signed, dtype=dtype, device=device),
    )


@cache
def _rotation(dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns H D [ROTATION_SIZE, ROTATION_SIZE]."""
    return torch.tensor(_hadamard(ROTATION_SIZE) * _signs(), dtype=dtype, device=device)


@cache
def _scalar(value: float, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    return torch.tensor(value, dtype=dtype, device=device)


def _hadamard(size: int) -> np.ndarray:
    return np.array([[(-1) ** (row & column).bit_count() for column in range(size)] for row in range(size)])


def _signs() -> np.ndarray:
    generator = random.Random(0)
    return np.array([2 * generator.getrandbits(1) - 1 for _ in range(ROTATION_SIZE)])
