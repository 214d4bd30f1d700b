"""The arithmetic of an all-reduce that sends 16-bit values and keeps the rounding errors as residuals.

Each vector is split into one part per rank. Rank j receives the j-th part from all ranks, sums them in the vectors' own
dtype and rounds the mean. All ranks then gather the means. As in a ring all-reduce, 2 (n - 1) / n vectors cross each
rank's link, here in the narrower dtype. The difference is that each rounding happens on one known rank, which can keep
the error. Both backends implement `Communicator.average_rounded_async` in this way.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


def part_of(vector: torch.Tensor, rank: int, size: int) -> torch.Tensor:
    """Returns the part of `vector` [num_elements] that `rank` averages. The last parts may be shorter or empty."""
    length = -(-vector.numel() // size)
    return vector[rank * length : (rank + 1) * length]


def split_rounded(vector: torch.Tensor, dtype: torch.dtype, size: int) -> torch.Tensor:
    """Returns `vector` rounded to `dtype` and zero-padded to [size, part]. `vector` is left with the rounding error."""
    length = -(-vector.numel() // size)
    parts = torch.empty(size * length, dtype=dtype, device=vector.device)
    sent = parts[: vector.numel()].copy_(vector)
    parts[vector.numel() :].zero_()
    vector.sub_(sent)
    return parts.view(size, length)


def rounded_mean(received: Sequence[torch.Tensor], rest: torch.Tensor) -> torch.Tensor:
    """Returns the mean [part] of one part, rounded to the dtype in which it was sent.

    Args:
        received: that part [part] from every rank, in rank order.
        rest: this rank's residual for the part. The rounding error of the sum is added to it.
    """
    total = received[0].to(rest.dtype)
    for each in received[1:]:
        total.add_(each)
    mean = (total / len(received)).to(received[0].dtype)
    rest.add_(total.sub_(mean, alpha=len(received))[: rest.numel()])
    return mean
