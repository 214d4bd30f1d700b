"""The handles of averages in flight."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import torch


class Handle(Protocol):
    """An asynchronous all-reduce in flight. A rank can have at most one outstanding handle per name."""

    def done(self) -> bool:
        """Returns whether `wait` would return at once. In virtual time it lets other ranks run. Do not spin on it."""

    def wait(self) -> torch.Tensor:
        """Blocks until the mean over all ranks is ready, and returns it with the buffer's shape and dtype.

        Further calls return the same tensor at no cost.
        """


class CombinedHandle:
    """A single handle for several all-reduces in flight.

    Args:
        complete: returns the result. `wait` calls it once, after it has waited for the handles in order.
    """

    def __init__(self, handles: Sequence[Handle], complete: Callable[[], torch.Tensor]) -> None:
        self._handles = handles
        self._complete = complete
        self._result: torch.Tensor | None = None

    def done(self) -> bool:
        return all(handle.done() for handle in self._handles)

    def wait(self) -> torch.Tensor:
        if self._result is None:
            with torch.no_grad():
                for handle in self._handles:
                    handle.wait()
                self._result = self._complete()
        return self._result
