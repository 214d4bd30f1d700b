"""The compressor for the factored formats, which lays gradient matrices out in the blocks that those encode."""

from __future__ import annotations

from math import prod

import torch

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.compression.compressors import CombinedHandle, Compressor
from pushreduce.compression.error_feedback import ErrorFeedback, Tensors
from pushreduce.compression.formats.factored import Factored
from pushreduce.compression.spikes import SpikeGuard

BLOCK_ELEMENTS = 1 << 22
"""The size above which matrices are cut into further blocks, so that the first is sent while the next is encoded."""
_MIN_ELEMENTS = 1024
_MIN_SIDE = 4


def suits_factors(shape: torch.Size) -> bool:
    """Returns whether a parameter is a matrix so large that its directions and scales take only a few bits."""
    return len(shape) > 1 and prod(shape) >= _MIN_ELEMENTS and min(shape[0], prod(shape[1:])) >= _MIN_SIDE


class _Cut:
    """The division of a matrix along its longer side into equal slabs, one for each block. Zeros pad the last ones."""

    def __init__(self, shape: torch.Size, num_slabs: int) -> None:
        self._sides = shape[0], prod(shape[1:])
        self._num_slabs = num_slabs
        self._dim = int(self._sides[1] > self._sides[0])
        rows, columns = self._sides
        self.slab = (rows, -(-columns // num_slabs)) if self._dim else (-(-rows // num_slabs), columns)
        self.padded = (rows, num_slabs * self.slab[1]) if self._dim else (num_slabs * self.slab[0], columns)

    def slabs_of(self, padded: torch.Tensor) -> torch.Tensor:
        """Returns a view [slabs, rows, columns] of a padded matrix."""
        return padded.unflatten(self._dim, (self._num_slabs, -1)).movedim(self._dim, 0)

    def padding_of(self, padded: torch.Tensor) -> torch.Tensor:
        """Returns a view of the rows or columns that have been added to a matrix."""
        return padded[:, self._sides[1] :] if self._dim else padded[self._sides[0] :]

    def joined(self, slabs: torch.Tensor) -> torch.Tensor:
        """Returns the matrix without its padding. It is a view if the slabs' layout allows that."""
        return slabs.movedim(0, self._dim).reshape(self.padded)[: self._sides[0], : self._sides[1]]


class FactoredCompressor(Compressor):
    """Sends matrices in a factored format. An average in flight takes one more copy of them.

    Args:
        parameters: parameters for which `suits_factors` holds.
        num_senders: the number of ranks that send messages, or of hosts if each sums its ranks' values first.
    """

    def __init__(self, communicator: Averaging, bits: int, parameters: Tensors, num_senders: int) -> None:
        super().__init__(communicator, parameters, may_overflow=False)
        is_gathered = num_senders <= 2
        num_parts = 1 if is_gathered else num_senders  # Each sender averages one part of the blocks.
        self._num_blocks = num_parts * -(-self.num_elements // (num_parts * BLOCK_ELEMENTS))
        cuts = {index: _Cut(parameter.shape, self._num_blocks) for index, parameter in parameters.items()}
        self._cuts = dict(sorted(cuts.items(), key=lambda item: item[1].slab))
        self._format = Factored(bits, [cut.slab for cut in self._cuts.values()], is_gathered=is_gathered)
        self.num_bytes = self._format.num_bytes(self._num_blocks * self._format.block_elements)
        padded = {i: parameters[i].new_zeros(cut.padded, dtype=self.dtype) for i, cut in self._cuts.items()}
        self._slabs = {index: cuts[index].slabs_of(matrix) for index, matrix in padded.items()}
        """The residuals, cut like the matrices."""
        paddings = (cuts[index].padding_of(matrix) for index, matrix in padded.items())
        self._paddings = [padding for padding in paddings if padding.numel()]
        self.feedback = ErrorFeedback(parameters, {i: cuts[i].joined(self._slabs[i]) for i in parameters})
        self.spikes = SpikeGuard(self.feedback, rounds_means=communicator.size > min(num_senders, 2))
        self._kept_message: torch.Tensor | None = None

    @torch.no_grad()
    def average_async(self, values: Tensors, name: str, *, out: torch.Tensor, weight: float = 1.0) -> Handle:
        message, places = self._new_message()
        present = [index for index in self._cuts if index in values]
        missing = [index for index in self._cuts if index not in values]
        for index in missing:
            places[index].zero_()
        if present:
            self.feedback.add(values)
            torch_private.foreach_copy_([places[i] for i in present], [self._slabs[i] for i in present])
        if weight != 1.0:
            message.mul_(weight)
        mean = DeferredMean()
        handle = self._communicator.average_deferred_async(message, name, self._format, mean)

        def complete() -> torch.Tensor:
            if weight != 1.0:
                message.div_(weight)
            if present:
                torch_private.foreach_copy_([self._slabs[i] for i in present], [places[i] for i in present])
            for index in missing:  # This rank may have rounded the mean of that matrix.
                self._slabs[index].add_(places[index])
            if self._paddings:  # No reset of the residuals would remove an overflow from there.
                torch_private.foreach_zero_(self._paddings)
            mean.write()
            for index, view in self.views(out).items():
                view.copy_(self._cuts[index].joined(places[index]).view(view.shape))
            return out

        return CombinedHandle([handle], complete)

    def _new_message(self) -> tuple[torch.Tensor, dict[int, torch.Tensor]]:
        """Returns the vector of all blocks, and each matrix's slabs in it. Only its padding is initialised."""
        message = self._kept_message
        if message is None:
            like = next(iter(self._slabs.values()))
            message = like.new_empty(self._num_blocks * self._format.block_elements)
        # Fresh memory would cost a CPU page faults, whereas a GPU needs the room for its passes.
        if message.is_cpu:
            self._kept_message = message
        lengths = [prod(cut.slab) for cut in self._cuts.values()]
        lengths.append(self._format.block_elements - sum(lengths))
        *pieces, padding = message.view(self._num_blocks, -1).split(lengths, dim=1)
        padding.zero_()
        cuts = zip(self._cuts.items(), pieces, strict=True)
        return message, {index: piece.unflatten(1, cut.slab) for (index, cut), piece in cuts}
