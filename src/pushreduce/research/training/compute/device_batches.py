"""Moves a rank's training batches to the model's device.

On a GPU, the next batch is copied on a separate CUDA stream while the current one is processed. `workloads/batches.py`
orders and reads the samples.
"""

from __future__ import annotations

from typing import Any

import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.workloads.batches import Batch, TrainBatches


class DeviceBatches:
    """An endless iterator over batches on `device`. It does not prefetch on the CPU.

    Args:
        batches: This rank's training batches.
        device: The target device.
        dtype: The dtype for floating-point inputs.
        channels_last: Whether to convert images to the channels-last memory format.
    """

    def __init__(
        self, batches: TrainBatches, device: torch.device, dtype: torch.dtype, *, channels_last: bool = False
    ) -> None:
        self._batches = batches
        self._device = device
        self._dtype = dtype
        self._channels_last = channels_last
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None
        self.read_ahead = self._stream is not None
        """Whether `prefetch` does anything."""
        self._prefetched: Batch | None = None
        self._state_before: dict[str, Any] | None = None  # The state before the prefetched batch was read.

    def __iter__(self) -> DeviceBatches:
        return self

    def __next__(self) -> Batch:
        if self._stream is None:
            return self._on_device(next(self._batches))
        self.prefetch()
        assert self._prefetched is not None
        batch = self._prefetched
        self._prefetched = None
        compute_stream = torch.cuda.current_stream(self._device)
        compute_stream.wait_stream(self._stream)  # The GPU waits for the copy, but the CPU does not.
        for tensor in (batch.inputs, batch.targets):
            tensor.record_stream(compute_stream)  # Keeps the copy stream from reusing the memory too early.
        return batch

    def prefetch(self) -> None:
        """Reads the next batch and starts copying it, unless one is already prefetched. Call it while the GPU is busy.

        Raises:
            ValueError: The batch cannot be read.
        """
        if self._stream is None or self._prefetched is not None:
            return
        self._state_before = self._batches.state_dict()
        batch = next(self._batches)
        # Without pinned memory, the copy would wait for the GPU.
        pinned = batch._replace(
            inputs=pinned_memory.copy_of(batch.inputs), targets=pinned_memory.copy_of(batch.targets)
        )
        with torch.cuda.stream(self._stream):
            self._prefetched = self._on_device(pinned)

    def _on_device(self, batch: Batch) -> Batch:
        batch = batch.to(self._device, self._dtype)
        if self._channels_last and batch.inputs.dim() == 4:
            return batch._replace(inputs=batch.inputs.contiguous(memory_format=torch.channels_last))
        return batch

    def state_dict(self) -> dict[str, Any]:
        """Returns the `TrainBatches` state. A batch that was prefetched but not yet returned counts as unread."""
        if self._prefetched is None:
            return self._batches.state_dict()
        assert self._state_before is not None
        return self._state_before

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._batches.load_state_dict(state)
        self._prefetched = None
