"""Gives all ranks the buffers of rank 0 under all-reduce SGD, but only if a forward pass has changed one.

DDP copies them before the next forward pass. That would need a hook on the model, and would hang a pass on a single
rank, so they are copied in the step. A script notices the difference only if it reads the buffers in between.
"""

from __future__ import annotations

import warnings
import zlib
from functools import partial
from itertools import compress

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.rank_local import IGNORED, rank_local_tensors
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.host_copy import HostCopy, LateReads

_NUM_SAMPLED_ELEMENTS = 1024


def versions_of(tensors: list[torch.Tensor]) -> list[tuple[int, int]]:
    """Returns a value that changes when a tensor is replaced or written, except through `.data`."""
    return [(id(tensor), torch_private.version_of(tensor)) for tensor in tensors]


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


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
        self._model = model
        self._has_warned = False
        self.accept()

    @property
    def has_places(self) -> bool:
        """Whether the model has any buffer to watch."""
        return bool(self._places)

    def tensors(self) -> list[torch.Tensor]:
        """Returns the buffers as they are now."""
        buffers = (torch_private.buffer_of(module, name) for module, name in self._places)
        return [buffer for buffer in buffers if buffer is not None and not buffer.is_complex()]

    def leave(self, local: set[torch.Tensor]) -> None:
        """Stops watching these buffers."""
        self._places = [place for place in self._places if torch_private.buffer_of(*place) not in local]

    def layout(self) -> int:
        """Returns a checksum of the buffers' shapes and dtypes."""
        return zlib.crc32(repr([(buffer.shape, buffer.dtype) for buffer in self.tensors()]).encode())

    def accept(self) -> None:
        """Takes the present buffers as the reference. It samples values too, since `.data` bypasses versions."""
        buffers = self.tensors()
        samples = [
            buffer.detach().flatten()[:: buffer.numel() // _NUM_SAMPLED_ELEMENTS + 1] for buffer in buffers
        ]
        values = [sample.to(samples[0].device, torch.float64) for sample in samples]
        self._versions = versions_of(buffers)
        self._sample = torch.cat(values).nan_to_num() if values else None

    def have_changed(self) -> bool:
        """Returns whether a buffer has changed since the last call. A GPU reports a write to `.data` one call later."""
        versions = self._versions
        sample = self._sample
        self.accept()
        earlier = self._differs
        self._differs = None
        if versions != self._versions:
            return True
        if sample is None or self._sample is None:
            return False
        if sample.shape != self._sample.shape:
            return True
        differs = HostCopy((sample != self._sample).any())
        if not differs.is_in_flight:
            return bool(differs.wait())
        self._differs = differs
        return earlier is not None and bool(earlier.wait())

    def copy_from_rank_0(
        self, communicator: Communicator, name: str, device: torch.device, late_reads: LateReads
    ) -> None:
        """Overwrites the buffers with those of rank 0, and warns once if that changes any. It is collective."""
        buffers = self.tensors()
        own = [
            _bytes_of(buffer).clone() for buffer in buffers if communicator.rank > 0 and not self._has_warned
        ]
        broadcast_tensors(communicator, buffers, name, device)
        if own:
            flags = [(_bytes_of(new) != old).any().to(device) for new, old in zip(buffers, own, strict=True)]
            late_reads.add(torch.stack(flags), partial(self._warn_of_replaced, buffers))
        self.accept()

    def _warn_of_replaced(self, buffers: list[torch.Tensor], have_changed: list[bool]) -> None:
        replaced = set(compress(buffers, have_changed))
        if not replaced or self._has_warned:
            return
        self._has_warned = True
        # A buffer's name usually recurs in every layer.
        names = (
            name.rpartition(".")[2] for name, buffer in self._model.named_buffers() if buffer in replaced
        )
        warnings.warn(
            f"step() replaces this rank's buffers by those of rank 0 ({', '.join(dict.fromkeys(names))}), which DDP "
            "does only in the next forward pass: if your script reads them in between, for example to sum them over "
            f"the ranks, do that before step(), or put them in the model's {IGNORED}",
            stacklevel=1,
        )
