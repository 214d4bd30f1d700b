"""Finds the hosts whose weights or changes must stay out of a round. All hosts find the same, from the headers."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from statistics import median_low

import torch

from pushreduce.algorithms.streaming.fragment import Offer
from pushreduce.algorithms.worker.membership.ledger import Header
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.peer_messages import MAX_AMOUNT

_MAX_DISTANCE = 2.0**-10
"""The relative distance from the others' y at which a host recovers. Different hardware rounds differently."""
_MAX_GROWTH = 50
"""The factor by which a change must exceed all recent ones, and those of most hosts, to be rejected."""
_NUM_RECENT = 64
_NUM_TRIES_ALONE = 2
"""The number of rejections after which a host without others has skipped the batches, and accepts its next change."""
_STRIDE_BESIDE_GPU = 61
"""The stride at which the CPU reads weights, so as not to hold up a GPU. It still hits every row of most matrices."""


def find_drifted(headers: Sequence[Header]) -> list[int]:
    """Returns the ranks whose weights differ from those of most hosts."""

    def drifted_from(reference: Header) -> list[int]:
        limit = _MAX_DISTANCE * reference.fingerprint[0]
        return [
            rank
            for rank, header in enumerate(headers)
            if header is not reference
            and not all(
                abs(a - b) <= limit for a, b in zip(header.fingerprint, reference.fingerprint, strict=True)
            )
        ]

    return drifted_from(headers[0]) and min(map(drifted_from, headers), key=len)


class ChangeSizes:
    """One host's record of the recent changes. A size is the norm over the root of the number of steps."""

    def __init__(self, device: torch.device) -> None:
        self._stride = 1 if device.type == "cpu" else _STRIDE_BESIDE_GPU
        self._recent = deque([(0.0, 0.0)], maxlen=_NUM_RECENT)
        """The sizes of the changes that were committed, and the same over their learning rates."""
        self._last = 0.0
        self._num_rejected = 0

    def measure(self, offer: Offer, weights: torch.Tensor) -> None:
        pairs = in_cpu_pieces(offer.snapshot[:: self._stride], weights[:: self._stride])
        norm = math.hypot(*(float(torch.dist(a, b)) for a, b in pairs))
        self._last = min(norm * math.sqrt(self._stride / offer.num_steps), MAX_AMOUNT)

    def fill_in(self, header: Header, *, is_alone: bool) -> Header:
        size, per_rate = map(max, zip(*self._recent, strict=True))
        if is_alone and self._num_rejected >= _NUM_TRIES_ALONE:
            size = max(size, self._last)
        return header._replace(change_size=self._last, usual=(size, min(per_rate, MAX_AMOUNT)))

    def count(self, headers: Iterable[Header], own: Header, *, is_rejected: bool) -> None:
        """Takes the headers of a round that has been committed."""
        self._num_rejected = 0 if own.num_steps else self._num_rejected + is_rejected
        if sizes := [
            (header.change_size, header.change_size / (header.learning_rate or math.inf))
            for header in headers
            if header.num_steps
        ]:
            self._recent.append((max(size[0] for size in sizes), max(size[1] for size in sizes)))


def find_huge(headers: Sequence[Header]) -> dict[int, float]:
    """Returns the ranks whose changes are far too large, with the factors.

    A rise is in order if it follows the learning rate, or if most hosts have it.
    """
    sizes = [header.change_size for header in headers if header.change_size]
    usual = max(median_low(sizes) if len(sizes) > 1 else 0.0, *(header.usual[0] for header in headers))
    per_rate = max(header.usual[1] for header in headers)
    factors = (
        header.change_size / max(usual, per_rate * header.learning_rate)
        if usual and header.num_steps
        else 0.0
        for header in headers
    )
    return {rank: factor for rank, factor in enumerate(factors) if factor > _MAX_GROWTH}
