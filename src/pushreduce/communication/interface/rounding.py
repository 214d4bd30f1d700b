"""The arithmetic of an average whose elements travel rounded: who sums what, and what rounding takes.

Ranks send each other parts: rank j sums the j-th of all vectors, in the vectors' own type, rounds its mean, and all
gather the means. 2 (n - 1) / n vectors in the smaller type pass a rank's link, as in an all-reduce, but every rounding
is somebody's, who keeps what it takes. Both clusters average so (`Communicator.average_rounded_async`).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


def part_of(vector: torch.Tensor, rank: int, size: int) -> torch.Tensor:
    """The elements of `vector` [num_elements] whose mean `rank` rounds; the last parts may be shorter, or empty."""
    length = -(-vector.numel() // size)
    return vector[rank * length : (rank + 1) * length]


def split_rounded(vector: torch.Tensor, dtype: torch.dtype, size: int) -> torch.Tensor:
    """What a rank sends to each, [size, part]: `vector` in `dtype`, and zeros behind it. `vector` keeps the rest."""
    length = -(-vector.numel() // size)
    parts = torch.empty(size * length, dtype=dtype, device=vector.device)
    sent = parts[: vector.numel()].copy_(vector)
    parts[vector.numel() :].zero_()
    vector.sub_(sent)
    return parts.view(size, length)


def rounded_mean(received: Sequence[torch.Tensor], rest: torch.Tensor) -> torch.Tensor:
    """The mean of a part, [part], in the type in which it was sent.

    Args:
        received: [part] of every rank, in rank order.
        rest: what the rounding rank has kept of this part, which gets what rounding takes of the sum.
    """
    total = received[0].to(rest.dtype)
    for each in received[1:]:
        total.add_(each)
    mean = (total / len(received)).to(received[0].dtype)
    rest.add_(total.sub_(mean, alpha=len(received))[: rest.numel()])
    return mean
