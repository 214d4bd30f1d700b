"""Control counters that are appended to a payload, encoded so that integers survive a float32 all-reduce exactly.

The all-reduce returns the mean of each counter. Multiplying it by the number of ranks and rounding recovers the sum,
which is exact in float32 as long as the sum is below 2^22. The number of samples can be larger, so it is split into its
quotient and remainder by 4096, which are sent as two counters. The remainders of up to 1024 ranks stay below the limit.

On a CPU, one all-reduce carries the whole message. On a GPU, writing or reading its end would wait for all queued
kernels, so the counters stay in CPU memory and have a small all-reduce of their own.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.compression.differences import CompressedWeights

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


class CountedMessage:
    """One message, which can be sent again once its previous all-reduce is done.

    Args:
        message: the values, followed by `num_counters` elements. On a GPU, those elements are not used.
        result: the memory for the mean of `message`. By default, the mean overwrites the message.
    """

    def __init__(self, message: torch.Tensor, num_counters: int, result: torch.Tensor | None = None) -> None:
        self._message = message
        self._result = message if result is None else result
        num_values = len(message) - num_counters
        self.values, self.mean_values = self._message[:num_values], self._result[:num_values]
        self._is_split = message.device.type != "cpu" and num_counters > 0
        self.counters, self.mean_counters = self._message[num_values:], self._result[num_values:]
        """This rank's counters and their mean [num_counters], which are always on the CPU and may share memory."""
        if self._is_split:
            self.counters = self.mean_counters = torch.empty(num_counters, dtype=message.dtype, device="cpu")

    def start(
        self, communicator: Communicator, name: str, compressed: CompressedWeights | None = None
    ) -> Handle:
        """Starts averaging the values and the counters. If `compressed` is given, it sends the values."""
        sender = compressed or communicator
        if not (self._is_split or (communicator.mixes_devices and len(self.counters))):
            return sender.average_async(self._message, name, out=self._result)
        # The counters go first, so that they are not queued behind values that the GPU has yet to compute.
        handles = [communicator.average_async(self.counters, f"{name}.counters", out=self.mean_counters)]
        if len(self.values) > 0:
            handles.append(sender.average_async(self.values, name, out=self.mean_values))
        return CombinedHandle(handles, lambda: self._result)
