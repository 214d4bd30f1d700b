"""A rank's training batches where its model lives: a GPU gets the next one while it computes with the present one.

Owns the copy and its stream. The order of samples and the reading of them are `workloads/batches.py`'s.
"""

from __future__ import annotations

from typing import Any

import torch

from pushreduce.workloads.batches import Batch, TrainBatches


class DeviceBatches:
    """Endless batches on `device`; on the processor they are handed on as they are, none ahead of time.

    Args:
        batches: of this rank.
        device: where they are wanted.
        dtype: of floating-point inputs.
        channels_last: whether images have their channels last in memory.
    """

    def __init__(
        self, batches: TrainBatches, device: torch.device, dtype: torch.dtype, *, channels_last: bool = False
    ) -> None:
        self._batches, self._device, self._dtype = batches, device, dtype
        self._channels_last = channels_last
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None
        self.read_ahead = self._stream is not None
        """Whether `prefetch` does anything."""
        self._ahead: Batch | None = None
        self._state_before: dict[str, Any] | None = None  # without the one ahead

    def __iter__(self) -> DeviceBatches:
        return self

    def __next__(self) -> Batch:
        if self._stream is None:
            return self._on_device(next(self._batches))
        self.prefetch()
        assert self._ahead is not None
        batch, self._ahead = self._ahead, None
        computing = torch.cuda.current_stream(self._device)
        computing.wait_stream(self._stream)  # the GPU waits for the copy, the processor does not
        for tensor in (batch.inputs, batch.targets):
            tensor.record_stream(computing)  # the copies' stream takes its memory again only after that
        return batch

    def prefetch(self) -> None:
        """Reads the next batch and begins its copy, unless it is under way; to be called while the GPU computes.

        Raises:
            ValueError: as reading a batch does.
        """
        if self._stream is None or self._ahead is not None:
            return
        self._state_before = self._batches.state_dict()
        batch = next(self._batches)
        # Else the copy waits for the GPU.
        pinned = batch._replace(inputs=batch.inputs.pin_memory(), targets=batch.targets.pin_memory())
        with torch.cuda.stream(self._stream):
            self._ahead = self._on_device(pinned)

    def _on_device(self, batch: Batch) -> Batch:
        batch = batch.to(self._device, self._dtype)
        if self._channels_last and batch.inputs.dim() == 4:
            return batch._replace(inputs=batch.inputs.contiguous(memory_format=torch.channels_last))
        return batch

    def state_dict(self) -> dict[str, Any]:
        """As `TrainBatches.state_dict`, of the next batch to be handed on."""
        if self._ahead is None:
            return self._batches.state_dict()
        assert self._state_before is not None
        return self._state_before

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._batches.load_state_dict(state)
        self._ahead = None
