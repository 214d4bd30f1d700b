"""Counters that travel behind the weights: exact integers through an average in float32.

float32 counts without gaps to 2^24 only. A count is therefore sent as two digits to base 4096, the higher of which may
exceed it where ranks are few: sums below 2^22 stay exact as the mean times the number of ranks, rounded.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

_BASE = 4096
MAX_RANKS = 1024


def check_num_ranks(algorithm: str, num_ranks: int) -> None:
    """ValueError where sums of so many ranks' tallies would not be exact."""
    if num_ranks > MAX_RANKS:
        raise ValueError(f"{algorithm} counts exactly up to {MAX_RANKS} ranks, got {num_ranks}: use fewer")


@dataclass
class ControlCounters:
    """What one rank tells the others with a message, or the sum of what all have told."""

    LENGTH = 5
    """Elements that a tally takes in a payload."""

    samples: int = 0
    """Samples since the rank's last message."""
    finishing: int = 0
    """1: inside `finish()`. Summed: how many are."""
    stop_wanted: int = 0
    learning_rate: float = 0.0
    """Of a rank that is not finishing. Summed: of all that are not; no integer, and as exact as the payload's type."""

    def write_to(self, tail: torch.Tensor) -> None:
        """Writes this rank's counters into `tail` [LENGTH], any floating type of at least 24 bits' precision."""
        high, low = divmod(self.samples, _BASE)
        own = [high, low, self.finishing, self.stop_wanted, self.learning_rate]
        tail.copy_(torch.tensor(own, dtype=tail.dtype))

    @classmethod
    def sum_from(cls, tail: torch.Tensor, size: int) -> ControlCounters:
        """The sum over `size` ranks from the mean `tail` [LENGTH] of their tallies."""
        *means, mean_rate = tail.tolist()
        high, low, finishing, stop_wanted = (round(mean * size) for mean in means)
        assert high < _BASE * MAX_RANKS, "too many samples between two messages"
        return cls(high * _BASE + low, finishing, stop_wanted, mean_rate * size)
