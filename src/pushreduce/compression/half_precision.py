"""All-reduces of weights and gradients in bfloat16 or float16, which halve the payload and use error feedback.

A rank keeps its rounding error as a residual (see `Communicator.average_rounded_async`) and adds it to its next
message. The ranks' values and residuals therefore sum to the same total as in full precision.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import nn

from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.compression.wire import HALF_TYPES

_LARGE = 0.1
"""The fraction of the mean parameter size from which a gradient is rounded. The smaller ones together are less than a
tenth of the model, and a communicator can fuse their all-reduces.
"""


class RoundedWeights:
    """Averages a fragment of the weights by sending its difference from the last mean c, which all ranks know.

    The difference is small, so its rounding error is small too. With Q the rounding, the other ranks receive
    c + Q(s_i - c) instead of s_i. The residual is subtracted from s_i, so that z is the mean of the s_i and the
    algorithm's
    update x_i += z - s_i leaves the residual in x_i.

    Args:
        wire_dtype: a key of `HALF_TYPES`.
        common: the memory for c [num_elements]. An algorithm may overwrite it with a better prediction of the next
            weights, as long as that is the same on all ranks.
        late_reads: if it is given, it reports an overflow on a GPU a step later, without waiting for the device.
    """

    def __init__(
        self,
        communicator: Communicator,
        wire_dtype: str,
        common: torch.Tensor,
        late_reads: LateReads | None = None,
    ) -> None:
        self._late_reads = late_reads
        self._communicator, self._dtype, self.common = communicator, HALF_TYPES[wire_dtype], common
        self.full_precision = True
        """Whether the next all-reduce uses full precision, because c is not known yet or no residual may remain.
        It must be the same on all ranks.
        """

    def num_bytes(self, message: torch.Tensor) -> int:
        """Returns the number of bytes that the next all-reduce of `message` sends."""
        if self.full_precision:
            return message.nbytes
        return message[len(self.common) :].nbytes + self._dtype.itemsize * len(self.common)

    def average_async(self, message: torch.Tensor, name: str, *, out: torch.Tensor) -> Handle:
        """Works like `Communicator.average_async`. The message starts with the fragment, and only that part is rounded.

        Once the mean has arrived, `message` holds this rank's actual contribution to it. The handle's `wait` raises
        FloatingPointError on all ranks if a difference does not fit float16.
        """
        num_elements = len(self.common)
        if self.full_precision:
            handle = self._communicator.average_async(message, name, out=out)
            return CombinedHandle([handle], lambda: self._remember(handle.wait()))
        weights, mean = message[:num_elements], out[:num_elements]
        residual = torch.sub(weights, self.common, out=mean)
        distance = self._communicator.average_rounded_async(residual, name, self._dtype)
        handles = [distance]
        if len(message) > num_elements:
            tail = message[num_elements:]
            handles.append(self._communicator.average_async(tail, f"{name}.behind", out=out[num_elements:]))

        def complete() -> torch.Tensor:
            for handle in reversed(handles):
                handle.wait()
            mean_distance = distance.wait()
            if self._dtype == torch.float16:
                self._check_fits(mean_distance.isfinite().all())
            weights.sub_(residual)
            torch.add(self.common, mean_distance, out=mean)
            return self._remember(out)

        return CombinedHandle(handles, complete)

    def _check_fits(self, fits: torch.Tensor) -> None:
        if self._late_reads is None:
            _refuse_overflow(bool(fits))
        else:
            self._late_reads.add(fits, _refuse_overflow)

    def _remember(self, average: torch.Tensor) -> torch.Tensor:
        self.common.copy_(average[: len(self.common)])
        return average


def _refuse_overflow(fits: bool) -> None:
    if not fits:
        raise FloatingPointError(
            "the change of the weights does not fit float16: use --wire-dtype bfloat16 for its larger range"
        )


class RoundedGradients:
    """Averages one parameter's gradients in 16 bits, and adds each rounding error to the next gradient.

    The residual is in the units of the scaled loss. When a `GradScaler` changes its scale, the small residual is
    therefore
    weighted slightly wrongly.

    Args:
        wire_dtype: a key of `HALF_TYPES`.
        may_overflow: whether a rank's gradient may be non-finite, which makes all ranks skip the step. The residuals
            added to that step are then lost, and ranks with finite gradients keep their new rounding errors.
    """

    def __init__(
        self, communicator: Communicator, wire_dtype: str, parameter: nn.Parameter, *, may_overflow: bool
    ) -> None:
        self._communicator, self._dtype, self._may_overflow = (
            communicator,
            HALF_TYPES[wire_dtype],
            may_overflow,
        )
        self._size, self._stride = parameter.size(), parameter.stride()
        wide = torch.promote_types(parameter.dtype, torch.float32)
        self.residual = torch.zeros(parameter.numel(), dtype=wide, device=parameter.device)
        """The residual [num_elements], in the parameter's memory order."""

    @property
    def num_bytes(self) -> int:
        """The number of bytes that are sent per gradient."""
        return self._dtype.itemsize * len(self.residual)

    def average_async(self, gradient: torch.Tensor | None, name: str, *, out: torch.Tensor) -> Handle:
        """Works like `Communicator.average_async`, except that `gradient` may be changed at once.

        If `gradient` is None, this rank sends zeros and keeps its residual for later, because the mean may be
        discarded.
        """
        if gradient is None:
            sent = torch.zeros_like(self.residual)
        else:
            sent = self.residual
            self._shaped(sent).add_(gradient)
        handle = self._communicator.average_rounded_async(sent, name, self._dtype)

        def complete() -> torch.Tensor:
            out.copy_(self._shaped(handle.wait()))
            if sent is not self.residual:
                self.residual.add_(sent)
            if self._may_overflow:
                self.residual.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
            return out

        return CombinedHandle([handle], complete)

    def _shaped(self, flat: torch.Tensor) -> torch.Tensor:
        return flat.as_strided(self._size, self._stride, flat.storage_offset())


def is_large(parameter: nn.Parameter, parameters: Sequence[nn.Parameter]) -> bool:
    """Returns whether a gradient is large enough to justify its own two-stage rounded all-reduce."""
    return parameter.numel() * len(parameters) >= _LARGE * sum(each.numel() for each in parameters)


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
