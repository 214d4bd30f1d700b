"""CUDA streams for copies and sums that must not queue behind the computation of a step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

_HIGH_PRIORITY = -1


class SideStream:
    """A stream of high priority on `device`. On the CPU there is none, and the work in its blocks runs at once.

    PyTorch reuses a freed tensor's memory without regard to other streams. Keep every tensor that was allocated outside
    a block and used inside it until a `mark` after the block has been reached.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device, priority=_HIGH_PRIORITY) if device.type == "cuda" else None

    @contextmanager
    def at_once(self) -> Iterator[None]:
        """Queues the block's work on this stream. Its inputs must be complete, or come from this stream."""
        if self._stream is None:
            yield
            return
        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            yield

    @contextmanager
    def after_queued_work(self) -> Iterator[None]:
        """Queues the block's work on this stream, after the work that the current stream has been given so far."""
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with self.at_once():
            yield

    def mark(self) -> Callable[[], bool]:
        """Returns a function that tells, without blocking, whether the work queued here so far is complete."""
        return (lambda: True) if self._stream is None else self._stream.record_event().query
