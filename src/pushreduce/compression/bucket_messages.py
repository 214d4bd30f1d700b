"""The messages in which `GradientBuckets` sends gradients: exact, rounded to 16 bits, or compressed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from itertools import batched

import numpy as np
import torch

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.communicator import dtype_of_sum
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.communication.interface.host_average import HostAverage, PlainFormat
from pushreduce.communication.interface.stages import Stages
from pushreduce.communication.interface.wire_format import WireFormat
from pushreduce.compression.compressors import Compressor
from pushreduce.compression.error_feedback import Tensors, views_of
from pushreduce.compression.factored.codec import FactoredFormat
from pushreduce.compression.factored.layout import Matrix, spans_of

Gradients = Mapping[int, torch.Tensor | None]
"""Gradients by parameter index, where None stands for zeros."""
Wait = Callable[[Handle], torch.Tensor]


class Message(ABC):
    """The gradients of some parameters of one dtype, which are averaged together in every round."""

    num_bytes: int

    def __init__(self, communicator: Averaging, name: str, parameters: Tensors, dtype: torch.dtype) -> None:
        self._communicator = communicator
        self._name = name
        self.indices = list(parameters)
        self._parameters = list(parameters.values())
        self._num_elements = sum(parameter.numel() for parameter in self._parameters)
        self._dtype = dtype
        """The dtype of the flat vector that takes the mean."""
        self._vectors: list[torch.Tensor] = []
        self._handle: Handle | None = None

    @abstractmethod
    def start(self, gradients: Gradients, weight: float) -> None:
        """Starts averaging `weight` times the gradients, which may be changed at once."""

    def finish(self, wait: Wait) -> torch.Tensor:
        """Waits for the average, and returns the means as one vector."""
        assert self._handle is not None
        mean = wait(self._handle)
        self._handle = None
        return mean

    def sum_of(self, mean: torch.Tensor) -> torch.Tensor:
        """Returns a scalar that is finite if the result of `finish` is."""
        return mean.sum(dtype=torch.float32)

    def views(self, flat: torch.Tensor) -> dict[int, torch.Tensor]:
        """Returns each parameter's part of a vector, in its shape and strides."""
        return dict(zip(self.indices, views_of(flat, self._parameters), strict=True))

    def _packed(self, gradients: Gradients, weight: float) -> torch.Tensor:
        """Returns `weight` times the gradients as one vector."""
        flat = self._unused_vector()
        pairs = [(view, gradients[index]) for index, view in self.views(flat).items()]
        if missing := [view for view, gradient in pairs if gradient is None]:
            torch_private.foreach_zero_(missing)
        if present := [(view, gradient) for view, gradient in pairs if gradient is not None]:
            torch_private.foreach_copy_([view for view, _ in present], [gradient for _, gradient in present])
        return flat if weight == 1.0 else flat.mul_(weight)

    def _unused_vector(self) -> torch.Tensor:
        """Returns a vector in which no earlier mean is still in use.

        After `zero_grad(set_to_none=False)`, this rank's next gradients accumulate in the last mean's vector, so two
        vectors take turns. A mean that a script has kept for itself stays intact as well.
        """
        first = self._parameters[0]
        if not first.is_cpu:  # Torch's allocator reuses the memory, and the next forward pass may need it.
            return first.new_empty(self._num_elements, dtype=self._dtype)
        is_used = [torch_private.shares_memory(vector) for vector in self._vectors]
        if all(is_used):
            vector = first.new_empty(self._num_elements, dtype=self._dtype)
        else:
            vector = self._vectors[is_used.index(False)]
        in_use = [vector for vector, used in zip(self._vectors, is_used, strict=True) if used]
        self._vectors = [*in_use[-1:], vector]
        return vector


class FlatMessage(Message):
    """A message that replaces a vector of the gradients with their mean, without any work for the thread that waits."""

    def __init__(self, communicator: Averaging, name: str, parameters: Tensors) -> None:
        super().__init__(communicator, name, parameters, next(iter(parameters.values())).dtype)

    def start(self, gradients: Gradients, weight: float) -> None:
        self.start_in_place(self._packed(gradients, weight))

    def start_in_place(self, flat: torch.Tensor) -> Handle:
        """Starts averaging a vector of any floating-point dtype that holds the gradients in their strides."""
        self._handle = self._average(flat)
        return self._handle

    @abstractmethod
    def _average(self, flat: torch.Tensor) -> Handle: ...


class ExactMessage(FlatMessage):
    """Sends the gradients as they are."""

    def _average(self, flat: torch.Tensor) -> Handle:
        self.num_bytes = flat.nbytes
        return self._communicator.average_async(flat, self._name, out=flat)


class HalfMessage(FlatMessage):
    """Sends one message for each host in 16 bits, and drops the errors."""

    def __init__(self, communicator: Averaging, name: str, parameters: Tensors) -> None:
        super().__init__(communicator, name, parameters)
        self._plan = HostAverage(
            communicator.hosts, PlainFormat(torch.bfloat16, communicator.size), self._num_elements
        )
        self.num_bytes = self._plan.num_bytes

    def _average(self, flat: torch.Tensor) -> Handle:
        return self._communicator.run_stages_async(flat, self._name, self._plan.stages(flat, flat[:0]))


class FactoredMessage(FlatMessage):
    """Sends one message for each host in the factored format. A rank keeps the errors of the values that it encodes."""

    def __init__(self, communicator: Averaging, name: str, parameters: Tensors, bits: int) -> None:
        super().__init__(communicator, name, parameters)
        self._residual = self._parameters[0].new_zeros(self._num_elements, dtype=torch.float32)
        self._total = self._residual.new_zeros(())
        by_index = zip(
            self.indices, self._residual.split([each.numel() for each in self._parameters]), strict=True
        )
        self.residuals = {
            index: residual
            for index, residual in by_index
            if any(span.is_matrix for span in spans_of([parameters[index]]))
        }
        """The matrices' residuals, each as a vector in its parameter's memory order."""
        self._has_adopted = False
        self.set_bits(bits)

    def set_bits(self, bits: int) -> None:
        """Changes the width between two rounds."""
        self._format = FactoredFormat(self._parameters, bits)
        self._plan = HostAverage(self._communicator.hosts, self._format, self._num_elements)
        self.num_bytes = self._plan.num_bytes

    def adopt(self, residuals: Tensors) -> None:
        """Replaces the residuals with some that have their parameters' shapes. The others become zero."""
        self._residual.zero_()
        views = self.views(self._residual)
        for index, residual in residuals.items():
            views[index].copy_(residual)
        self._has_adopted = bool(residuals)

    def reset_unless(self, is_finite: torch.Tensor) -> None:
        """Sets the residuals to zero unless the boolean scalar is true, without waiting for an accelerator."""
        if not (is_finite.is_cpu and is_finite):
            self._residual.masked_fill_(~is_finite.to(self._residual.device), 0.0)

    def sum_of(self, mean: torch.Tensor) -> torch.Tensor:
        return self._total

    def _average(self, flat: torch.Tensor) -> Handle:
        if self._has_adopted:
            self._hand_over_residuals(flat)
        return self._communicator.run_stages_async(flat, self._name, self._stages(flat))

    def _stages(self, flat: torch.Tensor) -> Stages:
        yield from self._plan.stages(flat, self._residual)
        # A caller may change the mean as soon as it is there.
        torch.sum(flat, 0, dtype=torch.float32, out=self._total)

    def _hand_over_residuals(self, flat: torch.Tensor) -> None:
        """Adds to the gradients the residuals that this rank does not encode, so that they reach the rank that does."""
        self._has_adopted = False
        matrices = [piece for piece in self._format.pieces(self._plan.parts) if isinstance(piece, Matrix)]
        bounds = [0, *(bound for piece in matrices for bound in (piece.start, piece.stop)), len(flat)]
        for start, stop in batched(bounds, 2, strict=True):
            if start < stop:
                gradient, residual = flat[start:stop], self._residual[start:stop]
                gradient.add_(due_part(residual, gradient, self._communicator.size))
                residual.zero_()


def due_part(residual: torch.Tensor, gradient: torch.Tensor, num_ranks: int) -> torch.Tensor:
    """Returns what a gradient may take over of a residual that the factored format has left elsewhere.

    As in that format, a zero stays zero, and the errors of a spike shrink. They may be those of all ranks' sum.
    """
    due = residual * (gradient != 0)
    own_norm, norm = (torch.linalg.vector_norm(each, dtype=torch.float64) for each in (gradient, due))
    return due.mul_((num_ranks**0.5 * own_norm / norm).nan_to_num(1.0).clamp(max=1.0))


class RoundedMessage(Message):
    """Rounds the gradients to a 16-bit format and drops the errors, as DDP's hooks do."""

    def __init__(self, communicator: Averaging, name: str, parameters: Tensors, rounding: WireFormat) -> None:
        super().__init__(communicator, name, parameters, dtype_of_sum(next(iter(parameters.values())).dtype))
        self._rounding = rounding.with_errors_of(np.empty(0, dtype=np.int64))
        self.num_bytes = rounding.num_bytes(self._num_elements)

    def start(self, gradients: Gradients, weight: float) -> None:
        flat = self._packed(gradients, weight)
        mean = DeferredMean()
        handle = self._communicator.average_deferred_async(flat, self._name, self._rounding, mean)

        def complete() -> torch.Tensor:
            mean.write()
            return flat

        self._handle = CombinedHandle([handle], complete)


class CompressedMessage(Message):
    """Sends the gradients through a compressor of exactly these parameters, which keeps their residuals."""

    def __init__(
        self, communicator: Averaging, name: str, parameters: Tensors, compressor: Compressor
    ) -> None:
        super().__init__(communicator, name, parameters, compressor.dtype)
        self.compressor = compressor
        self.residuals = compressor.feedback.residuals
        self.num_bytes = compressor.num_bytes

    def start(self, gradients: Gradients, weight: float) -> None:
        values = {index: gradient for index in self.indices if (gradient := gradients[index]) is not None}
        if weight == 1.0:
            out = self._unused_vector()
        else:  # A compressor would weight the residuals too, which belong to steps with other weights.
            out = self._packed(gradients, weight)
            values = {index: view for index, view in self.views(out).items() if index in values}
        self._handle = self.compressor.average_async(values, self._name, out=out)

    def reset_unless(self, is_finite: torch.Tensor) -> None:
        self.compressor.feedback.reset_unless(is_finite)
