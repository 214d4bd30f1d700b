"""Averages weights by compressing their difference from the last mean c, which all ranks know.

With s_i the weights that rank i sends, e_i its residual and Q the compressed mean,

    z <- c + Q_i(s_i - c + e_i)

and e_i becomes what Q left out. An algorithm then applies x_i += z - s_i, which conserves the sum of all x_i + e_i. The
residual is kept apart from the weights, because gradients should not be taken at a point that includes a coarse error.
"""

from __future__ import annotations

import torch

from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.compression.compressors import CombinedHandle, compressor_for
from pushreduce.compression.error_feedback import Tensors
from pushreduce.compression.setting import Compression


class CompressedWeights:
    """Averages one fragment of the weights. It stores two copies of it, c and the residual.

    Args:
        parameters: the layout of the fragment. See `compressor_for`, also for `seed` and `counts_senders`.
        common: the memory for c [num_elements]. An algorithm may overwrite it with a better prediction of the next
            weights, as long as that is the same on all ranks.
        late_reads: if it is given, it reports an overflow on a GPU a step later, without waiting for the device.
    """

    def __init__(
        self,
        communicator: Communicator,
        compression: Compression,
        parameters: Tensors,
        common: torch.Tensor,
        *,
        seed: int = 0,
        late_reads: LateReads | None = None,
        counts_senders: bool = False,
    ) -> None:
        self._communicator, self._late_reads, self.common = communicator, late_reads, common
        self._may_not_fit = compression.name == "float16"
        self.compressor = compressor_for(
            communicator, compression, parameters, seed=seed, counts_senders=counts_senders
        )
        self.full_precision = True
        """Whether the next all-reduce is uncompressed, because c is not known yet or no residual may remain.
        It must be the same on all ranks.
        """
        self.abstains = False
        """Whether this rank's next compressed message holds zeros, so that its residual stays as it is."""

    def num_bytes(self, message: torch.Tensor) -> int:
        """Returns the number of bytes that the next all-reduce of `message` sends."""
        if self.full_precision:
            return message.nbytes
        return message[len(self.common) :].nbytes + self.compressor.num_bytes

    def average_async(self, message: torch.Tensor, name: str, *, out: torch.Tensor) -> Handle:
        """Works like `Communicator.average_async`. The message starts with the fragment, and the rest stays exact.

        The handle's `wait` raises FloatingPointError on all ranks if a difference does not fit float16.
        """
        if self.full_precision:
            return self._flush(message, name, out)
        num_elements, handles = len(self.common), []
        if len(message) > num_elements:
            tail = message[num_elements:]
            handles.append(self._communicator.average_async(tail, f"{name}.behind", out=out[num_elements:]))
        mean = torch.sub(message[:num_elements], self.common, out=out[:num_elements])
        values = {} if self.abstains else self.compressor.views(mean)
        handles.append(self.compressor.average_async(values, name, out=mean))

        def complete() -> torch.Tensor:
            if self._may_not_fit:
                self._check_fits(mean.sum().isfinite())
            mean.copy_(self.common.add_(mean))
            return out

        return CombinedHandle(handles, complete)

    def _flush(self, message: torch.Tensor, name: str, out: torch.Tensor) -> Handle:
        """Averages the weights plus the residual without compression, so that no residual remains."""
        views = self.compressor.views(out.copy_(message))
        self.compressor.feedback.flush_into(views)
        handle = self._communicator.average_async(out, name, out=out)

        def complete() -> torch.Tensor:
            self.common.copy_(handle.wait()[: len(self.common)])
            return out

        return CombinedHandle([handle], complete)

    def _check_fits(self, fits: torch.Tensor) -> None:
        if self._late_reads is None:
            _refuse_overflow(bool(fits))
        else:
            self._late_reads.add(fits, _refuse_overflow)


def _refuse_overflow(fits: bool) -> None:
    if not fits:
        raise FloatingPointError(
            "the change of the weights does not fit float16: choose bfloat16, which has a larger range"
        )
