"""Whether numbers are finite, found without waiting for an accelerator.

On processors at once. On an accelerator a sum is copied to the host while it computes, and read one step later; a
`settle()` before anything is saved reads the last one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from pushreduce.communication.interface.host_copy import HostCopy


class FiniteCheck:
    """Looks at tensors of one device after every step."""

    def __init__(self) -> None:
        self._pending: tuple[HostCopy, int] | None = None

    def look(self, tensors: Sequence[torch.Tensor], step: int) -> int | None:
        """The number of a step after which `tensors` were not finite: `step`, or on accelerators one before it."""
        total = HostCopy(sum_of(tensors))
        if not total.is_in_flight:
            return None if math.isfinite(total.wait()) else step
        found = self.settle()
        self._pending = total, step
        return found

    def settle(self) -> int | None:
        """The number of the last step, where the tensors were not finite after it and `look` has not said so yet."""
        if self._pending is None:
            return None
        (total, step), self._pending = self._pending, None
        return None if math.isfinite(total.wait()) else step


def sum_of(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """One number, on their device, that is finite if all of theirs are. One pass, on accelerators one for all."""
    filled = [each for each in tensors if each.numel() > 0] or [tensors[0]]  # nothing has no largest element
    if len(filled) == 1:
        return filled[0].sum(dtype=torch.promote_types(filled[0].dtype, torch.float32))
    return torch.stack([norm.float() for norm in torch._foreach_norm(filled, math.inf)]).sum()
