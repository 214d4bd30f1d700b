"""Averages that travel as bfloat16 or float16, of weights and of gradients: half of what is sent, and nothing lost.

What rounding takes stays with a rank (`Communicator.average_rounded_async`), and goes with its next message: what all
ranks hold and keep adds up to the same as in full precision. Owns what is rounded, and where the rest is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import nn

from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.compression.wire import HALF_TYPES

_LARGE = 0.1
"""Of the mean size, at least. Smaller ones are less than a tenth of the model together, and Horovod fuses its sums."""


class RoundedWeights:
    """Averages of a fragment of the weights, sent as distances to the last mean c, which all ranks know.

    A distance is small, and so rounded finely. In place of s_i others get c + Q(s_i - c). The rest stays in x_i, as a
    page does x_i += z - s_i with what is left of s_i then: of which the mean is z.

    Args:
        wire_dtype: a key of `HALF_TYPES`.
        common: memory for c [num_elements]. A page may write into it what is nearer to the weights to come, if it is
            the same on all ranks.
    """

    def __init__(self, communicator: Communicator, wire_dtype: str, common: torch.Tensor) -> None:
        self._communicator, self._dtype, self.common = communicator, HALF_TYPES[wire_dtype], common
        self.in_full = True
        """The next average is not rounded, as c is not known yet, or nothing is to be kept after it. Alike on all."""

    def num_bytes(self, message: torch.Tensor) -> int:
        """Of what is sent of `message` next."""
        if self.in_full:
            return message.nbytes
        return message[len(self.common) :].nbytes + self._dtype.itemsize * len(self.common)

    def average_async(self, message: torch.Tensor, name: str, *, out: torch.Tensor) -> Handle:
        """As `Communicator.average_async`, of a message that begins with the fragment; what follows it is not rounded.

        Once the mean is there, `message` holds what this rank has given to it. The handle's `wait` raises
        FloatingPointError, on all ranks alike, where a distance does not fit float16.
        """
        num_elements = len(self.common)
        if self.in_full:
            handle = self._communicator.average_async(message, name, out=out)
            return _Completed([handle], lambda: self._remember(handle.wait()))
        weights, mean = message[:num_elements], out[:num_elements]
        rest = torch.sub(weights, self.common, out=mean)
        distance = self._communicator.average_rounded_async(rest, name, self._dtype)
        behind = self._communicator.average_async(
            message[num_elements:], f"{name}.behind", out=out[num_elements:]
        )

        def complete() -> torch.Tensor:
            behind.wait()
            mean_distance = distance.wait()
            if self._dtype == torch.float16 and not bool(mean_distance.isfinite().all()):
                raise FloatingPointError(
                    "how far weights have moved does not fit float16 (--wire-dtype bfloat16 takes larger distances)"
                )
            weights.sub_(rest)
            torch.add(self.common, mean_distance, out=mean)
            return self._remember(out)

        return _Completed([distance, behind], complete)

    def _remember(self, average: torch.Tensor) -> torch.Tensor:
        self.common.copy_(average[: len(self.common)])
        return average


class RoundedGradients:
    """Averages of one parameter's gradients, to each of which comes what rounding has taken of the last.

    What is kept is in units of the loss: where a `GradScaler` changes its scale, that little weighs more or less.

    Args:
        wire_dtype: a key of `HALF_TYPES`.
        may_overflow: a gradient of some rank may not be finite, and then all leave out the step: what was kept for
            it is lost, and ranks whose gradients were finite keep what rounding took of these.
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
        self.rest = torch.zeros(parameter.numel(), dtype=wide, device=parameter.device)
        """[num_elements], in the order of memory."""

    @property
    def num_bytes(self) -> int:
        """Of what is sent of a gradient."""
        return self._dtype.itemsize * len(self.rest)

    def average_async(self, gradient: torch.Tensor | None, name: str, *, out: torch.Tensor) -> Handle:
        """As `Communicator.average_async`; `gradient` may be changed at once.

        None: this rank has none. What it keeps then waits for its next one, since the others' mean may not count.
        """
        if gradient is None:
            sent = torch.zeros_like(self.rest)
        else:
            sent = self.rest
            self._shaped(sent).add_(gradient)
        handle = self._communicator.average_rounded_async(sent, name, self._dtype)

        def complete() -> torch.Tensor:
            out.copy_(self._shaped(handle.wait()))
            if sent is not self.rest:
                self.rest.add_(sent)
            if self._may_overflow:
                self.rest.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
            return out

        return _Completed([handle], complete)

    def _shaped(self, flat: torch.Tensor) -> torch.Tensor:
        return flat.as_strided(self._size, self._stride, flat.storage_offset())


def is_large(parameter: nn.Parameter, parameters: Sequence[nn.Parameter]) -> bool:
    """Whether it is worth two stages of its own to round its gradient."""
    return parameter.numel() * len(parameters) >= _LARGE * sum(each.numel() for each in parameters)


class _Completed:
    """Averages under way that are one to the caller.

    Args:
        complete: waits for them, and makes the result; called once, by `wait`.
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
