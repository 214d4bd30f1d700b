"""Forecasts the weights by an optimizer step that leaves no other trace, as SAPipe does (Chen et al. 2022)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.algorithms.components.optimizer_state import keeping_state
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.compression.error_feedback import views_of

_KNOWN_MODULES = ("torch.optim.", "bitsandbytes.", "transformers.", "pushreduce.")
"""A step of their optimizers changes only the parameters and the entries of `state`."""


def irreversible_part(optimizer: torch.optim.Optimizer) -> str:
    """Returns the name of an optimizer whose step a forecast may be unable to undo, or ""."""
    for each in parts_of(optimizer):
        if not type(each).step.__module__.startswith(_KNOWN_MODULES) or isinstance(
            each, torch.optim.SparseAdam
        ):
            return type(each).__name__
    return ""


class Forecast:
    """Moves the parameters between the shared weights and this rank's forecast of the next ones.

    It stores both and the `writes`, and during `make` a copy of the optimizer's state.

    Raises:
        UsageError: if the optimizer's step may not be reversible.
    """

    def __init__(self, flat: FlatParameters, optimizer: torch.optim.Optimizer) -> None:
        if name := irreversible_part(optimizer):
            raise UsageError(
                f"a forecast takes a step and undoes it, which may not work with {name}: use a dense optimizer of "
                "torch or bitsandbytes, or choose all-reduce SGD"
            )
        self._flat = flat
        self._optimizer = optimizer
        self._shared = [torch.empty_like(each) for each in flat.buffers]
        self._forecast = [torch.empty_like(each) for each in flat.buffers]
        self._is_in_place = False
        self.writes = [torch.zeros_like(each) for each in flat.buffers]
        """The sum of a script's changes between steps, such as a clamp's. It is added to each forecast."""

    def make(self, *, has_gradients: bool) -> None:
        """Takes a step with the gradients in `.grad`. Neither the optimizer's state nor its hooks see that."""
        torch_private.foreach_copy_(self._shared, self._flat.buffers)
        try:
            if has_gradients:
                self._step()
        finally:  # A script may go on after it has run out of memory.
            torch_private.foreach_copy_(self._forecast, self._flat.buffers)
            for buffer, writes in zip(self._flat.buffers, self.writes, strict=True):
                buffer.add_(writes)
            self._is_in_place = True

    def _step(self) -> None:
        rank_local = set(parameters_of(self._optimizer)) - set(self._flat.parameters)
        with without_gradients(rank_local):
            for part in parts_of(self._optimizer):
                with keeping_state(part), torch_private.without_step_hooks(part):
                    part.step()

    def retract(self) -> None:
        """Restores the shared weights, and keeps a script's changes in `writes`."""
        if not self._is_in_place:
            return
        for buffer, forecast, writes in zip(self._flat.buffers, self._forecast, self.writes, strict=True):
            torch.sub(buffer, forecast, out=writes)
        torch_private.foreach_copy_(self._flat.buffers, self._shared)
        self._is_in_place = False

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Restores the shared weights for a while."""
        was_in_place = self._is_in_place
        self.retract()
        try:
            yield
        finally:
            if was_in_place:
                for buffer, forecast, writes in zip(
                    self._flat.buffers, self._forecast, self.writes, strict=True
                ):
                    torch.add(forecast, writes, out=buffer)
                self._is_in_place = True

    def discard(self) -> list[nn.Parameter]:
        """Restores the shared weights, drops the `writes`, and returns the parameters that had none."""
        if not self._is_in_place:
            return []
        self.retract()
        untouched = [
            parameter
            for writes, parameters in zip(self.writes, self._flat.by_buffer, strict=True)
            for write, parameter in zip(views_of(writes, parameters), parameters, strict=True)
            if not write.any()
        ]
        for each in self.writes:
            each.zero_()
        return untouched
