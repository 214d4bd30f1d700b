"""The result of a compressed average that takes no memory of its own on a GPU."""

from __future__ import annotations

from collections.abc import Callable

import torch


class DeferredMean:
    """A mean that waits in host memory until its reader has taken the errors out of the averaged buffer.

    See `Communicator.average_deferred_async`.
    """

    def __init__(self) -> None:
        self._writes: list[Callable[[], object]] = []

    def add(self, write: Callable[[], object]) -> None:
        """Takes a function that writes some of the mean to the buffer. A backend may call it on any thread."""
        self._writes.append(write)

    @torch.inference_mode()  # Only this mode may write to tensors that were created in it.
    def write(self) -> None:
        """Overwrites the buffer with the mean, on the current stream. The average must be complete."""
        while self._writes:
            self._writes.pop()()

    def discard(self) -> None:
        """Frees a mean that has not been written."""
        self._writes.clear()
