"""A random Hadamard rotation of blocks of 256 values. It makes each value a sum of all, with random signs.

The signs are fixed, so nothing has to be agreed or saved. Neither direction is normalised: together they multiply by
`SIZE`. Both return memory that the next call in the same thread may overwrite.
"""

from __future__ import annotations

import random
from functools import cache

import torch

from pushreduce.communication.interface.wire_format import scratch

_SIDE = 16
SIZE = _SIDE * _SIDE


def rotate(blocks: torch.Tensor) -> torch.Tensor:
    """Returns H D x for each row x of `blocks` [blocks, SIZE], where D holds the random signs."""
    result = scratch("rotated", blocks.view(-1)).view_as(blocks)
    _, signs = _constants(blocks.dtype, blocks.device)
    return _transform(torch.mul(blocks, signs, out=result), result)


def rotate_back(blocks: torch.Tensor) -> torch.Tensor:
    """Returns D H y for each row y of `blocks`."""
    result = scratch("rotated", blocks.view(-1)).view_as(blocks)
    _, signs = _constants(blocks.dtype, blocks.device)
    return _transform(blocks, result).mul_(signs)


def _transform(blocks: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    """Computes H x. With x as a square matrix X, that is h X h with a small h, which takes an eighth of the work."""
    if blocks.dtype == torch.float32 and blocks.is_cpu and _may_multiply_in_bfloat16():
        # With this setting of the user's, only some CPUs round to bfloat16, so hosts would decode different means.
        wide = blocks.double()
        return out.copy_(_transform(wide, wide))
    small, _ = _constants(blocks.dtype, blocks.device)
    half = scratch("half rotated", blocks.view(-1)).view(-1, _SIDE)
    torch.mm(blocks.view(-1, _SIDE), small, out=half)
    torch.bmm(small.expand(len(blocks), -1, -1), half.view(-1, _SIDE, _SIDE), out=out.view(-1, _SIDE, _SIDE))
    return out


def _may_multiply_in_bfloat16() -> bool:
    return bool(torch.backends.mkldnn.matmul.fp32_precision == "bf16")  # type: ignore[attr-defined]


@cache
def _constants(dtype: torch.dtype, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    small = [[(-1) ** (row & column).bit_count() for column in range(_SIDE)] for row in range(_SIDE)]
    generator = random.Random(0)
    signs = [2 * generator.getrandbits(1) - 1 for _ in range(SIZE)]
    return torch.tensor(small, dtype=dtype, device=device), torch.tensor(signs, dtype=dtype, device=device)
