"""Keeps the residuals of a resumed run whose gradients are no longer compressed, until an update can apply them."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from pushreduce.algorithms.allreduce.buckets import Wait
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.compression.error_feedback import ErrorFeedback, Tensors


class LeftoverResiduals:
    """Saved residuals for which there is no compressor.

    They have all-reduces of their own. A bucket that left during `backward()` may be discarded, sent twice or unscaled.

    Args:
        name: the prefix of the all-reduces' names.
    """

    def __init__(self, communicator: Communicator, parameters: Sequence[nn.Parameter], name: str) -> None:
        self._communicator, self._parameters, self._name = communicator, parameters, name
        self.residuals: dict[int, torch.Tensor] = {}
        """The residuals by parameter index, in their parameters' shapes."""
        self._are_averaged = False

    def restore(self, saved: Tensors) -> None:
        """Replaces the residuals by copies of saved ones. All ranks must have them for the same parameters."""
        own = {index: self._parameters[index] for index in saved}
        self.residuals = {
            index: each.new_empty(each.shape, dtype=torch.promote_types(each.dtype, torch.float32))
            for index, each in own.items()
        }
        ErrorFeedback(own, self.residuals).restore(saved)
        self._are_averaged = False

    def add_to_gradients(self, wait: Wait) -> None:
        """Moves the mean residuals into `.grad`, except for parameters without a gradient. It is collective."""
        if not self._are_averaged:
            handles = [
                self._communicator.average_async(each, f"{self._name}.{index}", out=each)
                for index, each in self.residuals.items()
            ]
            for handle in handles:
                wait(handle)
            self._are_averaged = True
        for index in list(self.residuals):
            if (gradient := self._parameters[index].grad) is not None:
                gradient.detach().add_(self.residuals.pop(index))
