"""Notices when a forward pass has changed a buffer, so that all-reduce SGD copies rank 0's buffers only if needed."""

from __future__ import annotations

import zlib

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.communication.interface.host_copy import HostCopy

_NUM_SAMPLED_ELEMENTS = 1024


def versions_of(tensors: list[torch.Tensor]) -> list[tuple[int, int]]:
    """Returns a value that changes when a tensor is replaced or written, except through `.data`."""
    return [(id(each), torch_private.version_of(each)) for each in tensors]


class WatchedBuffers:
    """The buffers to copy from rank 0. DDP copies all, but running statistics matter only in `consensus()`."""

    def __init__(self, model: nn.Module) -> None:
        local = rank_local_tensors(model)
        self._places = [
            (module, name)
            for module in model.modules()
            if not isinstance(module, torch_private.NormWithStatistics)
            for name, buffer in module.named_buffers(recurse=False)
            if buffer not in local
        ]
        self._differs: HostCopy | None = None
        self.accept()

    def tensors(self) -> list[torch.Tensor]:
        """Returns the buffers as they are now."""
        buffers = (torch_private.buffer_of(module, name) for module, name in self._places)
        return [each for each in buffers if each is not None and not each.is_complex()]

    def leave(self, local: set[torch.Tensor]) -> None:
        """Stops watching these buffers."""
        self._places = [each for each in self._places if torch_private.buffer_of(*each) not in local]

    def layout(self) -> int:
        """Returns a checksum of the buffers' shapes and dtypes."""
        return zlib.crc32(repr([(each.shape, each.dtype) for each in self.tensors()]).encode())

    def accept(self) -> None:
        """Takes the present buffers as the reference. It samples values too, since `.data` bypasses versions."""
        buffers = self.tensors()
        samples = [each.detach().flatten()[:: each.numel() // _NUM_SAMPLED_ELEMENTS + 1] for each in buffers]
        sums = [each.double().sum().to(samples[0].device) for each in samples]
        self._versions, self._sums = versions_of(buffers), torch.stack(sums).nan_to_num() if sums else None

    def have_changed(self) -> bool:
        """Returns whether a buffer has changed since the last call. A GPU reports a write to `.data` one call later."""
        versions, sums = self._versions, self._sums
        self.accept()
        earlier, self._differs = self._differs, None
        if versions != self._versions:
            return True
        if sums is None or self._sums is None:
            return False
        differs = HostCopy((sums != self._sums).any())
        if not differs.is_in_flight:
            return bool(differs.wait())
        self._differs = differs
        return earlier is not None and bool(earlier.wait())
