"""Groups gradients into buckets, each of which is one all-reduce. It needs no torch, so a cost model can use it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

_LARGEST_BYTES = 25 << 20  # This is the default of PyTorch DDP.
_SMALLEST_BYTES = 64 << 10
MIN_BUCKETS = 4
"""The approximate number of buckets of a small model. A single bucket would overlap with nothing."""
_FIRST_SHARE = 1 / 8
"""The size of the first bucket relative to a full one. It is small, so that the link starts early."""
_LAST_SHARE = 1 / 4
"""The size relative to a full bucket below which tapering would cost more messages than it saves time."""


def split_into_buckets(
    parameter_bytes: Sequence[int], chosen: Iterable[int] | None = None, *, tapers: bool = False
) -> list[list[int]]:
    """Returns each bucket's parameter indices. The last parameters are in the first bucket, as in a backward pass.

    Args:
        parameter_bytes: the size of each parameter of the model, in forward order.
        chosen: the indices of the parameters to group. By default, these are all of them.
        tapers: whether no bucket grows beyond the size of all later ones together. The last transfer overlaps nothing,
            so that shortens the wait on a link that is nearly full.
    """
    full = min(max(sum(parameter_bytes) / MIN_BUCKETS, _SMALLEST_BYTES), _LARGEST_BYTES)
    buckets: list[list[int]] = []
    filled = 0
    indices = sorted(range(len(parameter_bytes)) if chosen is None else chosen, reverse=True)
    remaining = sum(parameter_bytes[index] for index in indices)
    for index in indices:
        # A very large gradient, such as an embedding's, must not hold back the ones that are ready before it.
        is_large = parameter_bytes[index] >= full
        is_full = filled >= full * (_FIRST_SHARE if is_large or len(buckets) == 1 else 1)
        if not buckets or is_full or (tapers and filled >= remaining >= _LAST_SHARE * full):
            buckets.append([])
            filled = 0
        buckets[-1].append(index)
        filled += parameter_bytes[index]
        remaining -= parameter_bytes[index]
    return [bucket[::-1] for bucket in buckets]
