"""The messages in which `GradientBuckets` sends gradients: exact, rounded to 16 bits, or compressed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping

import numpy as np
import torch

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.communicator import Handle, dtype_of_sum
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.wire_format import WireFormat
from pushreduce.compression.compressors import CombinedHandle, Compressor
from pushreduce.compression.error_feedback import Tensors, views_of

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
    def start(self, gradients: Gradients, weight: float, buffer: torch.Tensor | None) -> None:
        """Starts the average. If `buffer` is given, it holds exactly these gradients, and may take their mean."""

    def finish(self, wait: Wait) -> torch.Tensor:
        """Waits for the average, and returns the means as one vector of the parameters' dtype."""
        assert self._handle is not None
        mean = wait(self._handle).to(self._parameters[0].dtype)
        self._handle = None
        return mean

    def views(self, flat: torch.Tensor) -> dict[int, torch.Tensor]:
        """Returns each parameter's part of a vector, in its shape and strides."""
        return dict(zip(self.indices, views_of(flat, self._parameters), strict=True))

    def _packed(self, gradients: Gradients, weight: float, buffer: torch.Tensor | None) -> torch.Tensor:
        """Returns `weight` times the gradients as one vector, which is `buffer` if that has the right dtype."""
        if buffer is None or buffer.dtype != self._dtype:
            buffer = self._unused_vector()
            pairs = [(view, gradients[index]) for index, view in self.views(buffer).items()]
            if missing := [view for view, gradient in pairs if gradient is None]:
                torch_private.foreach_zero_(missing)
            if present := [(view, gradient) for view, gradient in pairs if gradient is not None]:
                torch_private.foreach_copy_(
                    [view for view, _ in present], [gradient for _, gradient in present]
                )
        return buffer if weight == 1.0 else buffer.mul_(weight)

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


class ExactMessage(Message):
    """Sends the gradients as they are."""

    def __init__(self, communicator: Averaging, name: str, parameters: Tensors) -> None:
        super().__init__(communicator, name, parameters, next(iter(parameters.values())).dtype)
        self.num_bytes = self._num_elements * self._dtype.itemsize

    def start(self, gradients: Gradients, weight: float, buffer: torch.Tensor | None) -> None:
        flat = self._packed(gradients, weight, buffer)
        self._handle = self._communicator.average_async(flat, self._name, out=flat)


class RoundedMessage(Message):
    """Rounds the gradients to a 16-bit format and drops the errors, as DDP's hooks do."""

    def __init__(self, communicator: Averaging, name: str, parameters: Tensors, rounding: WireFormat) -> None:
        super().__init__(communicator, name, parameters, dtype_of_sum(next(iter(parameters.values())).dtype))
        self._rounding = rounding.with_errors_of(np.empty(0, dtype=np.int64))
        self.num_bytes = rounding.num_bytes(self._num_elements)

    def start(self, gradients: Gradients, weight: float, buffer: torch.Tensor | None) -> None:
        flat = self._packed(gradients, weight, buffer)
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
        self.num_bytes = compressor.num_bytes

    def start(self, gradients: Gradients, weight: float, buffer: torch.Tensor | None) -> None:
        values = {index: gradient for index in self.indices if (gradient := gradients[index]) is not None}
        if weight == 1.0:
            out = buffer if buffer is not None and buffer.dtype == self._dtype else self._unused_vector()
        else:  # A compressor would weight the residuals too, which belong to steps with other weights.
            out = self._packed(gradients, weight, buffer)
            values = {index: view for index, view in self.views(out).items() if index in values}
        if self.compressor.spikes is not None:
            self.compressor.spikes.before_sending(values)
        self._handle = self.compressor.average_async(values, self._name, out=out)

    def finish(self, wait: Wait) -> torch.Tensor:
        mean = super().finish(wait)
        if self.compressor.spikes is not None:
            self.compressor.spikes.after_receiving(self.views(mean))
        return mean
