"""Finds the hosts whose weights or changes must stay out of a round. All hosts find the same, from the rows alone."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from statistics import median_low

import torch

from pushreduce.algorithms.streaming.fragment import Offer
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.peer_messages import MAX_AMOUNT
from pushreduce.engine.membership.ledger import Row

_MAX_DISTANCE = 2.0**-10
"""Different hardware rounds differently. A host whose y is this far from the others', relatively, fetches theirs."""
_MAX_GROWTH = 50
"""A change is left out if it is this many times as large as any recent one, and as those of most hosts."""
_NUM_RECENT, _NUM_TRIES_ALONE = 64, 2
"""After that many tries, a host without others has skipped the batches, and accepts what it gets next."""
_STRIDE_BESIDE_GPU = 61
"""The CPU would hold up a GPU's rounds if it read every weight. This still hits every row of most matrices."""


def find_drifted(rows: Sequence[Row]) -> list[int]:
    """Returns the ranks whose weights differ from those of most hosts."""

    def drifted_from(reference: Row) -> list[int]:
        limit = _MAX_DISTANCE * reference.fingerprint[0]
        return [
            rank
            for rank, row in enumerate(rows)
            if row is not reference
            and not all(
                abs(a - b) <= limit for a, b in zip(row.fingerprint, reference.fingerprint, strict=True)
            )
        ]

    return drifted_from(rows[0]) and min(map(drifted_from, rows), key=len)


class ChangeSizes:
    """One host's record of the recent changes. A size is the norm over the root of the number of steps."""

    def __init__(self, device: torch.device) -> None:
        self._stride = 1 if device.type == "cpu" else _STRIDE_BESIDE_GPU
        self._recent = deque([(0.0, 0.0)], maxlen=_NUM_RECENT)
        """The sizes of the changes that were applied, and the same over their learning rates."""
        self._last, self._num_left_out = 0.0, 0

    def measure(self, offer: Offer, weights: torch.Tensor) -> None:
        pairs = in_cpu_pieces(offer.snapshot[:: self._stride], weights[:: self._stride])
        norm = math.hypot(*(float(torch.dist(a, b)) for a, b in pairs))
        self._last = min(norm * math.sqrt(self._stride / offer.num_steps), MAX_AMOUNT)

    def completed(self, row: Row, *, is_alone: bool) -> Row:
        size, per_rate = map(max, zip(*self._recent, strict=True))
        if is_alone and self._num_left_out >= _NUM_TRIES_ALONE:
            size = max(size, self._last)
        return row._replace(change_size=self._last, usual=(size, min(per_rate, MAX_AMOUNT)))

    def count(self, rows: Iterable[Row], own: Row, *, is_left_out: bool) -> None:
        """Takes the rows of a round that has been applied."""
        self._num_left_out = 0 if own.num_steps else self._num_left_out + is_left_out
        if sizes := [
            (row.change_size, row.change_size / (row.learning_rate or math.inf))
            for row in rows
            if row.num_steps
        ]:
            self._recent.append((max(each[0] for each in sizes), max(each[1] for each in sizes)))


def find_huge(rows: Sequence[Row]) -> dict[int, float]:
    """Returns the ranks whose changes are far too large, with the factors.

    A rise is in order if it follows the learning rate, or if most hosts have it.
    """
    sizes = [row.change_size for row in rows if row.change_size]
    usual = max(median_low(sizes) if len(sizes) > 1 else 0.0, *(row.usual[0] for row in rows))
    per_rate = max(row.usual[1] for row in rows)
    factors = (
        row.change_size / max(usual, per_rate * row.learning_rate) if usual and row.num_steps else 0.0
        for row in rows
    )
    return {rank: each for rank, each in enumerate(factors) if each > _MAX_GROWTH}
