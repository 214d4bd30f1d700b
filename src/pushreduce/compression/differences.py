"""Averages weights by compressing their difference from the last mean c, which all ranks know.

With s_i the weights that rank i sends, e_i its residual and Q the compressed mean,

    z <- c + Q_i(s_i - c + e_i)

and e_i becomes what Q left out. An algorithm then applies x_i += z - s_i, which conserves the sum of all x_i + e_i. The
residual is kept apart from the weights, because gradients should not be taken at a point that includes a coarse error.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.compression.compressors import compressor_for
from pushreduce.compression.error_feedback import Tensors
from pushreduce.compression.setting import Compression
from pushreduce.compression.weight_decay import add_decay, remove_decay

_PIECE_ELEMENTS = 1 << 22


class CompressedWeights:
    """Averages one fragment of the weights. It stores two copies of it, c and the residual.

    Args:
        parameters: the layout of the fragment. See `compressor_for`, also for `seed` and `counts_senders`.
        common: the memory for c [num_elements]. An algorithm may overwrite it with a better prediction of the next
            weights, as long as that is the same on all ranks.
        late_reads: reports an overflow on a GPU a step later, without waiting for the device.
        decaying: the indices of the matrices whose weight decay is sent apart (`weight_decay.py`).
    """

    def __init__(
        self,
        communicator: Communicator,
        compression: Compression,
        parameters: Tensors,
        common: torch.Tensor,
        *,
        seed: int,
        late_reads: LateReads,
        counts_senders: bool,
        decaying: Sequence[int],
    ) -> None:
        self._communicator = communicator
        self._late_reads = late_reads
        self.common = common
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
        self.unchanged: Collection[int] = ()
        """The indices of the parameters for which this rank abstains in any case."""
        self.num_steps = 1
        """The largest number of steps that the next difference can hold."""
        self.leaves_out_decay = False
        """Whether the algorithm calls `add_decay` itself."""
        self.updates_common = True
        """Whether each mean becomes c. Otherwise the algorithm sets c, as an outer optimizer does."""
        self.decaying = decaying
        self._decay = common.new_zeros(len(decaying))

    def num_bytes(self, message: torch.Tensor) -> int:
        """Returns the number of bytes that the next all-reduce of `message` sends."""
        if self.full_precision:
            return message.nbytes
        return message[len(self.common) :].nbytes + self._decay.nbytes + self.compressor.num_bytes

    def average_async(self, message: torch.Tensor, name: str, *, out: torch.Tensor) -> Handle:
        """Works like `Communicator.average_async`. The message starts with the fragment, and the rest stays exact.

        The handle's `wait` raises FloatingPointError on all ranks if a difference does not fit float16.
        """
        if self.full_precision:
            return self._flush(message, name, out)
        num_elements = len(self.common)
        handles = []
        if len(message) > num_elements:
            tail = message[num_elements:]
            handles.append(self._communicator.average_async(tail, f"{name}.behind", out=out[num_elements:]))
        mean = torch.sub(message[:num_elements], self.common, out=out[:num_elements])
        values = {} if self.abstains else self.compressor.views(mean)
        values = {index: tensor for index, tensor in values.items() if index not in self.unchanged}
        if self.decaying:
            self._remove_decay(values)
            handles.append(self._communicator.average_async(self._decay, f"{name}.decay", out=self._decay))
        handles.append(self.compressor.average_async(values, name, out=mean))

        def complete() -> torch.Tensor:
            if self._may_not_fit:
                self._late_reads.add(mean.sum().isfinite(), refuse_overflow)
            if not self.leaves_out_decay:
                self.add_decay(mean, self.common)
            mean.add_(self.common)
            if self.updates_common:
                self.common.copy_(mean)
            return out

        return CombinedHandle(handles, complete)

    def _remove_decay(self, changes: Tensors) -> None:
        weights = self.compressor.views(self.common)
        zero = self._decay.new_zeros(())
        factors = [
            remove_decay(changes[index], weights[index], self.num_steps) if index in changes else zero
            for index in self.decaying
        ]
        self._decay = torch.stack(factors)

    def add_decay(self, change: torch.Tensor, weights: torch.Tensor, sign: int = 1) -> None:
        """Adds the last mean's decay of `weights`, which was c, to `change`. Both are [num_elements]."""
        if self.decaying:
            changes = self.compressor.views(change)
            before = self.compressor.views(weights)
            for index, factor in zip(self.decaying, self._decay, strict=True):
                add_decay(changes[index], before[index], factor, sign)

    def _flush(self, message: torch.Tensor, name: str, out: torch.Tensor) -> Handle:
        """Averages the weights plus the residual without compression, so that no residual remains."""
        views = self.compressor.views(out.copy_(message))
        self.compressor.feedback.flush_into(views)
        handle = self._communicator.average_async(out, name, out=out)

        def complete() -> torch.Tensor:
            mean = handle.wait()[: len(self.common)]
            undo_rounding(mean, self.common, self._communicator.size)
            if self.updates_common:
                self.common.copy_(mean)
            return out

        return CombinedHandle([handle], complete)


def undo_rounding(mean: torch.Tensor, before: torch.Tensor, num_ranks: int) -> None:
    """Resets the elements of `mean` that differ from `before` by no more than a mean of equal values can."""
    if num_ranks > 2:  # Doubling and halving are exact.
        tolerance = max(1.0, num_ranks / 4) * torch.finfo(mean.dtype).eps
        for new, old in zip(mean.split(_PIECE_ELEMENTS), before.split(_PIECE_ELEMENTS), strict=True):
            torch.where((new - old).div_(old).abs_() <= tolerance, old, new, out=new)


def refuse_overflow(fits: bool) -> None:
    """Raises FloatingPointError unless the changes that were sent in float16 have stayed finite."""
    if not fits:
        raise FloatingPointError(
            "the change of the weights does not fit float16: choose bfloat16, which has a larger range"
        )
