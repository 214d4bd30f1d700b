"""Gives all ranks the buffers of rank 0 under all-reduce SGD, but only if a forward pass has changed one.

DDP sends them before a forward pass, which would hang a pass on a single rank. Here they are sent in the step, and wait
for the next pass. Until then a script sees each rank's own values, such as counts that it is going to sum.
"""

from __future__ import annotations

import zlib
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from pushreduce import torch_private
from pushreduce.algorithms.base.rank_local import rank_local_tensors, unwrapped
from pushreduce.communication.interface.host_copy import HostCopy

_NUM_SAMPLED_ELEMENTS = 1024


def versions_of(tensors: list[torch.Tensor]) -> list[tuple[int, int]]:
    """Returns a value that changes when a tensor is replaced or written, except through `.data`."""
    return [(id(each), torch_private.version_of(each)) for each in tensors]


_awaiting_forward: WeakValueDictionary[int, WatchedBuffers] = WeakValueDictionary()


def _before_forward(model: nn.Module, _: object) -> None:
    """A hook is copied and pickled with its model, so this one holds no state."""
    if not torch.compiler.is_compiling():
        for each in list(_awaiting_forward.values()):
            if each.model is model:
                each.apply_received()
                each.sees_forward = True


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
        self.model, self.sees_forward = unwrapped(model), False
        self._hook: RemovableHandle | None = None
        self._received: list[tuple[torch.Tensor, int, torch.Tensor, torch.Tensor]] = []
        self.accept()

    def await_forward(self) -> None:
        """Calls `apply_received` before the model's next forward pass."""
        if self._places and self._hook is None and not isinstance(self.model, torch.jit.ScriptModule):
            self._hook = self.model.register_forward_pre_hook(_before_forward, prepend=True)
            _awaiting_forward[id(self)] = self

    def to_receive(self) -> list[torch.Tensor]:
        """Returns tensors to receive the values of rank 0 in."""
        self._received = [
            (each, torch_private.version_of(each), each.detach().clone(), each.detach().clone())
            for each in self.tensors()
        ]
        return [values for *_, values in self._received]

    def end_step(self) -> None:
        """Applies the values now if the last pass ran no hook, as in a compiled model or a call of a submodule."""
        self.sees_forward &= self._hook is None
        if not self.sees_forward:
            self.apply_received()
        elif self._received:
            self.await_forward()

    def apply_received(self) -> None:
        """Overwrites the buffers, except those that the script has written since the step."""
        received, self._received = self._received, []
        for buffer, version, before, values in received:
            is_same = (buffer.shape, buffer.device) == (before.shape, before.device)
            if is_same and torch_private.version_of(buffer) == version:
                is_written = ((buffer != before) & ~before.isnan()).any()
                buffer.data.copy_(torch.where(is_written, buffer.data, values))
        if received:
            self.accept()
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
            del _awaiting_forward[id(self)]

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
