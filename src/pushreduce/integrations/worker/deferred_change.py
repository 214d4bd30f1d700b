"""Hides what a drain does to the parameters until the next step, because autograd may still need their old values."""

from __future__ import annotations

import torch

from pushreduce.communication.interface.flat import FlatParameters


class DeferredChange:
    """Make it before the change, call `take_back` after it, and `apply` when the parameters may change."""

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        self._before = [buffer.clone() for buffer in flat.buffers]
        self._after: list[torch.Tensor] = []
        self._versions = tuple(parameter._version for parameter in flat.parameters)

    def take_back(self) -> None:
        """Restores the parameters, and the version counters by which autograd would detect the change."""
        self._after = [buffer.clone() for buffer in self._flat.buffers]
        for buffer, before in zip(self._flat.buffers, self._before, strict=True):
            buffer.copy_(before)
        torch._C._autograd._unsafe_set_version_counter(tuple(self._flat.parameters), self._versions)

    def apply(self) -> None:
        """Makes the change, except in the elements that the script has written since."""
        for buffer, before, after in zip(self._flat.buffers, self._before, self._after, strict=False):
            torch.where(buffer == before, after, buffer, out=buffer)
