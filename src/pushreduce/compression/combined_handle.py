"""One handle for several all-reduces and the arithmetic that follows them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from pushreduce.communication.interface.communicator import Handle


class CombinedHandle:
    """A single handle for several all-reduces in flight.

    Args:
        complete: waits for them and returns the result. `wait` calls it once.
    """

    def __init__(self, handles: Sequence[Handle], complete: Callable[[], torch.Tensor]) -> None:
        self._handles, self._complete = handles, complete
        self._result: torch.Tensor | None = None

    def done(self) -> bool:
        return all(handle.done() for handle in self._handles)

    def wait(self) -> torch.Tensor:
        if self._result is None:
            with torch.no_grad():
                self._result = self._complete()
        return self._result
