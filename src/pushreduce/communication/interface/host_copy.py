"""Asynchronous copies of tensors from an accelerator to the CPU.

Reading a device tensor with `item()`, `tolist()` or `float()` makes the CPU wait for all queued kernels, and the device
is then idle until the next launch. Reading a copy that was started earlier avoids both stalls.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from pushreduce.communication.interface import pinned_memory


class HostCopy:
    """A CPU copy of `tensor` as it is after all work queued so far. A CPU tensor is used directly, without a copy.

    Args:
        stream: a side stream for a large copy, which would otherwise delay the next kernels. If it is given, `tensor`
            must not be changed afterwards.
    """

    def __init__(self, tensor: torch.Tensor, stream: torch.cuda.Stream | None = None) -> None:
        self._arrived: torch.cuda.Event | None = None
        self._on_host = tensor
        if tensor.device.type != "cuda":
            return
        self._on_host = pinned_memory.empty(tensor.shape, tensor.dtype)
        compute_stream = torch.cuda.current_stream(tensor.device)
        if stream is not None:
            stream.wait_stream(compute_stream)
            tensor.record_stream(stream)  # Keeps the compute stream from reusing the memory too early.
        with torch.cuda.stream(stream):
            self._on_host.copy_(tensor, non_blocking=True)
        # A thread that waits for it sleeps instead of spinning.
        self._arrived = torch.cuda.Event(blocking=True)
        self._arrived.record(compute_stream if stream is None else stream)

    @property
    def is_in_flight(self) -> bool:
        """Whether the copy runs in the background, so that reading it later does not have to wait."""
        return self._arrived is not None

    def wait(self) -> torch.Tensor:
        """Waits until the copy has arrived, and returns it."""
        if self._arrived is not None:
            self._arrived.synchronize()
        return self._on_host


class LateReads:
    """Passes small tensors to checks and statistics that can wait: at once on a CPU, and a step later on a GPU."""

    def __init__(self) -> None:
        self._pending: deque[tuple[HostCopy, Callable[[Any], None]]] = deque()
        self._num_due = 0

    def add(self, tensor: torch.Tensor, use: Callable[[Any], None]) -> None:
        """Arranges the call `use(tensor.tolist())`, which may raise an error."""
        copy = HostCopy(tensor)
        if copy.is_in_flight:
            self._pending.append((copy, use))
        else:
            use(tensor.tolist())

    def begin_step(self) -> None:
        """Makes everything due that has been added so far."""
        self._num_due = len(self._pending)

    def read_due(self) -> None:
        """Makes the calls that were arranged before the current step."""
        while self._num_due > 0:
            self._num_due -= 1
            copy, use = self._pending.popleft()
            use(copy.wait().tolist())

    def read_all(self) -> None:
        """Waits for the device and makes all remaining calls."""
        self.begin_step()
        self.read_due()
