"""A checksum that consists of tensor operations, so that a message need not leave its GPU to be checked.

It is a weighted sum of the message's 32-bit words. Within a row of 1024 words, the weights are distinct odd numbers,
and the sum is exact in float64. The rows' sums get random weights, modulo 2^64. It therefore detects any change to one
word, any two flipped bits in a row, and misplaced or missing parts. It is no protection against deliberate changes.
"""

from __future__ import annotations

import random
from functools import cache

import torch

from pushreduce.communication.interface.wire_format import scratch

_ROW_WORDS = 1024


def checksum(data: torch.Tensor) -> torch.Tensor:
    """Returns the checksum of `data`, a uint8 vector whose length is a multiple of 4, as an int64 scalar."""
    words = data.view(torch.int32)
    num_rows = max(1, -(-len(words) // _ROW_WORDS))
    rows = scratch("checksum", words, num_rows * _ROW_WORDS, torch.float64)
    rows[: len(words)].copy_(words)
    rows[len(words) :].zero_()
    of_words, of_rows = _weights(1 << (num_rows - 1).bit_length(), data.device)
    return torch.mv(rows.view(num_rows, _ROW_WORDS), of_words).long().mul_(of_rows[:num_rows]).sum()


@cache
def _weights(num_rows: int, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    generator = random.Random(0)
    of_words = list(range(1, 2 * _ROW_WORDS, 2))
    of_rows = [generator.getrandbits(63) | 1 for _ in range(num_rows)]
    return (
        torch.tensor(of_words, dtype=torch.float64, device=device),
        torch.tensor(of_rows, dtype=torch.int64, device=device),
    )
