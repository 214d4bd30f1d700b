"""The interface through which algorithms average a piece of the model in any format, and its implementations."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.compression.error_feedback import ErrorFeedback, Tensors, refuse_lost_residuals, views_of
from pushreduce.compression.formats import format_named
from pushreduce.compression.matrices import restore_factors
from pushreduce.compression.projection import Projection
from pushreduce.compression.setting import Compression


class Compressor(ABC):
    """Averages values for some parameters, such as their gradients, with error feedback. See `compressor_for`.

    It stores one copy of the parameters, the residual. One average can be in flight at a time.
    """

    feedback: ErrorFeedback
    num_bytes: int
    """The bytes of one average for `Stats.bytes_sent`: an all-reduce of that size would load the links equally."""

    def __init__(self, communicator: Averaging, parameters: Tensors, may_overflow: bool) -> None:
        self._communicator = communicator
        self._parameters = dict(parameters)
        self._may_overflow = may_overflow
        is_double = any(parameter.dtype == torch.float64 for parameter in parameters.values())
        self.dtype = torch.float64 if is_double else torch.float32
        self.num_elements = sum(parameter.numel() for parameter in parameters.values())

    def new_mean(self) -> torch.Tensor:
        """Allocates uninitialised memory for a mean [num_elements]."""
        return next(iter(self._parameters.values())).new_empty(self.num_elements, dtype=self.dtype)

    def views(self, flat: torch.Tensor) -> dict[int, torch.Tensor]:
        """Returns a view of `flat` [num_elements] for each parameter, with its shape and strides."""
        return dict(zip(self._parameters, views_of(flat, list(self._parameters.values())), strict=True))

    @abstractmethod
    def average_async(self, values: Tensors, name: str, *, out: torch.Tensor, weight: float = 1.0) -> Handle:
        """Starts averaging `weight` x (values + residuals) over all ranks, and returns immediately.

        Args:
            values: this rank's values in the parameters' shapes. They may be changed at once, and may be views of
                `out`. A parameter without a value sends zeros and keeps its residual, since its mean may be discarded.
            name: see `Communicator.average_async`.
            out: the memory for the mean, like that of `new_mean`. It is complete once the handle's `wait` returns.
            weight: a positive factor, such as this rank's batch size.
        """

    def state_dict(self) -> dict[str, Any]:
        """Returns the live state. Its entry "rests" holds the residuals by index."""
        return {"rests": self.feedback.residuals}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the state of any compressor, or resets it for an empty one. See also `load_states`."""
        self.feedback.restore(state.get("rests", {}))

    def _survive_overflow(self, mean: torch.Tensor) -> None:
        if self._may_overflow:
            self.feedback.reset_unless(mean.sum().isfinite())


class ElementwiseCompressor(Compressor):
    """Sends 16-bit, quantised or top-k values. The communicator encodes the residual and leaves the error in it."""

    def __init__(
        self,
        communicator: Averaging,
        name: str,
        parameters: Tensors,
        may_overflow: bool,
        counts_senders: bool = False,
    ) -> None:
        super().__init__(communicator, parameters, may_overflow)
        self._format = format_named(name, counts_senders=counts_senders)
        self._residual = self.new_mean().zero_()
        self.feedback = ErrorFeedback(parameters, self.views(self._residual))
        self._weight = 0.0
        """The factor that the residual includes, or 0 if it has had no values yet. Keeping it saves two passes."""
        self.num_bytes = self._format.num_bytes(self.num_elements)
        if self._format.is_sparse:  # A rank sends n - 1 messages, where an all-reduce sends 2 (n - 1) / n.
            self.num_bytes = self.num_bytes * communicator.size // 2

    @torch.no_grad()
    def average_async(self, values: Tensors, name: str, *, out: torch.Tensor, weight: float = 1.0) -> Handle:
        if values:
            if self._weight not in (0.0, weight):
                self._residual.mul_(weight / self._weight)
            self._weight = weight
        waiting = {i: residual.clone() for i, residual in self.feedback.residuals.items() if i not in values}
        for index in waiting:
            self.feedback.residuals[index].zero_()
        self.feedback.add(values, weight)
        handle = self._communicator.average_compressed_async(self._residual, name, self._format, out=out)

        def complete() -> torch.Tensor:
            self.feedback.add(waiting)
            self._survive_overflow(out)
            return out

        return CombinedHandle([handle], complete)

    def state_dict(self) -> dict[str, Any]:
        """Returns each residual as a vector in its parameter's memory order, as stored states have it."""
        parts = self._residual.split([parameter.numel() for parameter in self._parameters.values()])
        rests = dict(zip(self._parameters, parts, strict=True))
        return {**super().state_dict(), "rests": rests, "weight": self._weight}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._weight = state.get("weight", 1.0 if state.get("rests") else 0.0)


class LowRankCompressor(Compressor):
    """Sends two thin factors for each matrix, and other parameters as they are. See `projection.py`."""

    def __init__(
        self, communicator: Averaging, rank: int, parameters: Tensors, seed: int, may_overflow: bool
    ) -> None:
        super().__init__(communicator, parameters, may_overflow)
        self._projection = Projection(parameters, rank, seed, self.dtype)
        self.feedback = self._projection.feedback
        self._bases = self._projection.first_bases
        self._message = next(iter(parameters.values())).new_empty(
            self._projection.num_elements, dtype=self.dtype
        )
        self.num_bytes = self._message.nbytes

    @torch.no_grad()
    def average_async(self, values: Tensors, name: str, *, out: torch.Tensor, weight: float = 1.0) -> Handle:
        message = self._message
        with torch.autocast(message.device.type, enabled=False):
            self._projection.write(values, self._bases, message)
        if weight != 1.0:
            message.mul_(weight)
        handle = self._communicator.average_async(message, name, out=message)

        def complete() -> torch.Tensor:
            with torch.autocast(message.device.type, enabled=False):
                self._projection.read_into(message, self._bases, self.views(out))
                self._survive_overflow(message)
                # A round without values, as in `finish()`, or with an overflow says nothing about the next ones.
                largest = message.abs().max()
                is_telling = (largest > 0) & largest.isfinite()
                new = self._projection.next_bases(message)
                self._bases = [torch.where(is_telling, *pair) for pair in zip(new, self._bases, strict=True)]
            return out

        return CombinedHandle([handle], complete)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "bases": self._bases}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._bases = restore_factors(state.get("bases", ()), self._projection.first_bases)


def compressor_for(
    communicator: Averaging,
    compression: Compression,
    parameters: Tensors,
    *,
    seed: int = 0,
    may_overflow: bool = False,
    counts_senders: bool = False,
) -> Compressor:
    """Returns the compressor for one piece of the model. It does not communicate.

    Args:
        compression: any but "none", "auto" and the factored formats.
        parameters: the piece's parameters by index, or other tensors with their shapes, strides, dtypes and device.
        seed: the seed of random starting values. It must be the same on all ranks.
        may_overflow: whether a rank's values may be non-finite. The mean then is too, and all ranks reset their
            residuals. A caller that discards the means of other pieces too calls their `feedback.reset_unless`.
        counts_senders: whether top-k divides each sum by the number of ranks that sent that value, as SparseLoCo does.
            The sum of the values is then not conserved.
    """
    assert not compression.is_none
    if compression.rank is not None:
        return LowRankCompressor(communicator, compression.rank, parameters, seed, may_overflow)
    return ElementwiseCompressor(communicator, compression.name, parameters, may_overflow, counts_senders)


def states_of(compressors: Sequence[Compressor]) -> dict[str, Any]:
    """Returns the entries of an algorithm's state for the unweighted compressors of separate pieces of a model."""
    states = [compressor.state_dict() for compressor in compressors]
    return {
        "rests": {index: residual for state in states for index, residual in state["rests"].items()},
        "bases": [state.get("bases", []) for state in states],
    }


def load_states(compressors: Sequence[Compressor], state: Mapping[str, Any]) -> None:
    """Restores the result of `states_of`, which may be from other pieces or another format. `{}` resets them.

    Raises:
        ValueError: if a residual would be lost, because its parameter is no longer compressed.
    """
    residuals = state.get("rests", {})
    feedbacks = [compressor.feedback for compressor in compressors]
    refuse_lost_residuals(residuals, feedbacks, "resume with the run's own --compression")
    for number, compressor in enumerate(compressors):
        bases = state["bases"][number] if number < len(state.get("bases", ())) else ()
        compressor.load_state_dict({"rests": residuals, "bases": bases})
