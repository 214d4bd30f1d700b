"""Numbers on their way from an accelerator to the processor, for which neither waits.

Reading a number of an accelerator (`item()`, `tolist()`, `float()`) makes the processor wait for all that it has asked
the accelerator for, and the accelerator then for the next request. A copy that was begun earlier costs neither.
"""

from __future__ import annotations

import torch


class HostCopy:
    """A copy of `tensor`, as it is after what has been asked of its device so far; of one on the processor, itself."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._arrived: torch.cuda.Event | None = None
        self._on_host = tensor
        if tensor.device.type == "cuda":
            self._on_host = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=True)
            self._on_host.copy_(tensor, non_blocking=True)
            self._arrived = torch.cuda.Event()
            self._arrived.record(torch.cuda.current_stream(tensor.device))

    @property
    def is_in_flight(self) -> bool:
        """Whether it goes to the processor meanwhile, so that reading it later does not wait."""
        return self._arrived is not None

    def wait(self) -> torch.Tensor:
        """The copy; waits until it is there."""
        if self._arrived is not None:
            self._arrived.synchronize()
        return self._on_host
