"""A message that ends with a few counters, which the CPU writes and reads.

On a CPU, one all-reduce carries the whole message. On a GPU, writing or reading its end would wait for all queued
kernels, so the counters stay in CPU memory and have a small all-reduce of their own.
"""

from __future__ import annotations

import torch

from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.compression.compressors import CombinedHandle
from pushreduce.compression.differences import CompressedWeights


class CountedMessage:
    """One message, which can be sent again once its previous all-reduce is done.

    Args:
        message: the values, followed by `num_counters` elements. On a GPU, those elements are not used.
        result: the memory for the mean of `message`. By default, the mean overwrites the message.
    """

    def __init__(self, message: torch.Tensor, num_counters: int, result: torch.Tensor | None = None) -> None:
        self._message, self._result = message, message if result is None else result
        num_values = len(message) - num_counters
        self.values, self.mean_values = self._message[:num_values], self._result[:num_values]
        self._is_split = message.device.type != "cpu" and num_counters > 0
        self.counters, self.mean_counters = self._message[num_values:], self._result[num_values:]
        """This rank's counters and their mean [num_counters], which are always on the CPU and may share memory."""
        if self._is_split:
            self.counters = self.mean_counters = torch.empty(num_counters, dtype=message.dtype, device="cpu")

    def average_async(
        self, communicator: Communicator, name: str, rounded: CompressedWeights | None = None
    ) -> Handle:
        """Starts averaging the values and the counters. If `rounded` is given, it sends the values."""
        sender = rounded or communicator
        if not self._is_split:
            return sender.average_async(self._message, name, out=self._result)
        # The counters go first, so that they are not queued behind values that the GPU has yet to compute.
        handles = [communicator.average_async(self.counters, f"{name}.counters", out=self.mean_counters)]
        if len(self.values) > 0:
            handles.append(sender.average_async(self.values, name, out=self.mean_values))

        def complete() -> torch.Tensor:
            for handle in handles:
                handle.wait()
            return self._result

        return CombinedHandle(handles, complete)
