"""What the ranks' step times say about letting each worker take its own pace. It imports no torch."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple


class Speeds(NamedTuple):
    ratio: float = 1.0
    """The speed of the fastest worker over that of the slowest."""
    gain: float = 1.0
    """The samples per second of all ranks at their own pace, over those at the slowest pace."""


EQUAL = Speeds()


def speeds_of(seconds_by_rank: Sequence[float]) -> Speeds:
    """Compares the times that the ranks take for a step."""
    if min(seconds_by_rank) <= 0:
        return EQUAL
    relative = [max(seconds_by_rank) / each for each in seconds_by_rank]
    return Speeds(max(relative), fmean(relative))
