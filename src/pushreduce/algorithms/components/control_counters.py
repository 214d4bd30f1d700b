"""Control counters that are appended to a payload, encoded so that integers survive a float32 all-reduce exactly.

float32 represents every integer only up to 2^24. A count is therefore sent as two base-4096 digits, of which the higher
one may exceed 4096 if there are few ranks. Multiplying the mean by the number of ranks and rounding then recovers any
sum below 2^22 exactly.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

_BASE = 4096
MAX_RANKS = 1024


def check_num_ranks(algorithm: str, num_ranks: int) -> None:
    """Raises ValueError if there are too many ranks for the sums of their counters to be exact."""
    if num_ranks > MAX_RANKS:
        raise ValueError(f"{algorithm} counts exactly up to {MAX_RANKS} ranks, got {num_ranks}: use fewer")


@dataclass
class ControlCounters:
    """The counters that one rank sends with a message, or their sum over all ranks."""

    LENGTH = 5
    """The number of elements that the counters occupy in a payload."""

    samples: int = 0
    """The number of samples since the rank's last message."""
    finishing: int = 0
    """1 if the rank is inside `finish()`. The sum is the number of finishing ranks."""
    stop_wanted: int = 0
    learning_rate: float = 0.0
    """The learning rate of a rank that is not finishing. Its sum is only as exact as the payload's dtype."""

    def write_to(self, tail: torch.Tensor) -> None:
        """Writes the counters into `tail` [LENGTH], whose floating-point dtype needs at least 24 bits of precision."""
        high, low = divmod(self.samples, _BASE)
        own = [high, low, self.finishing, self.stop_wanted, self.learning_rate]
        tail.copy_(torch.tensor(own, dtype=tail.dtype))

    @classmethod
    def sum_from(cls, tail: torch.Tensor, size: int) -> ControlCounters:
        """Returns the sum of the counters of `size` ranks, given their mean `tail` [LENGTH]."""
        *means, mean_rate = tail.tolist()
        high, low, finishing, stop_wanted = (round(mean * size) for mean in means)
        assert high < _BASE * MAX_RANKS, "too many samples between two messages"
        return cls(high * _BASE + low, finishing, stop_wanted, mean_rate * size)
