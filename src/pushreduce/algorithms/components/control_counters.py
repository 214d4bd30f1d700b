"""Control counters that are appended to a payload, encoded so that integers survive a float32 all-reduce exactly.

The all-reduce returns the mean of each counter. Multiplying it by the number of ranks and rounding recovers the sum,
which is exact in float32 as long as the sum is below 2^22. The number of samples can be larger, so it is split into its
quotient and remainder by 4096, which are sent as two counters. The remainders of up to 1024 ranks stay below the limit.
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
        tail.copy_(torch.tensor(own, dtype=tail.dtype, device="cpu"))

    @classmethod
    def sum_from(cls, tail: torch.Tensor, size: int) -> ControlCounters:
        """Returns the sum of the counters of `size` ranks, given their mean `tail` [LENGTH]."""
        *means, mean_rate = tail.tolist()
        high, low, finishing, stop_wanted = (round(mean * size) for mean in means)
        assert high < _BASE * MAX_RANKS, "too many samples between two messages"
        return cls(high * _BASE + low, finishing, stop_wanted, mean_rate * size)
