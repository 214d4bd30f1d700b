"""An asynchronous copy of a tensor from an accelerator to the CPU.

Reading a device tensor with `item()`, `tolist()` or `float()` makes the CPU wait for all queued kernels, and the device
is then idle until the next launch. Reading a copy that was started earlier avoids both stalls.
"""

from __future__ import annotations

import torch


class HostCopy:
    """A CPU copy of `tensor` as it is after all work queued so far. A CPU tensor is used directly, without a copy."""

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
        """Whether the copy runs in the background, so that reading it later does not have to wait."""
        return self._arrived is not None

    def wait(self) -> torch.Tensor:
        """Waits until the copy has arrived, and returns it."""
        if self._arrived is not None:
            self._arrived.synchronize()
        return self._on_host
