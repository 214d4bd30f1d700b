"""Forecasts the weights by an optimizer step that leaves no other trace, as SAPipe does (Chen et al. 2022)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.compression.error_feedback import views_of

_KNOWN_MODULES = ("torch.optim.", "bitsandbytes.", "transformers.", "pushreduce.")
"""A step of their optimizers changes only the parameters and the entries of `state`."""


class Forecast:
    """Moves the parameters between the shared weights and this rank's forecast of the next ones.

    It stores both, and during `make` a copy of the optimizer's state.

    Raises:
        UsageError: if the optimizer's step may not be reversible.
    """

    def __init__(self, flat: FlatParameters, optimizer: torch.optim.Optimizer, late_reads: LateReads) -> None:
        for each in parts_of(optimizer):
            if not type(each).step.__module__.startswith(_KNOWN_MODULES) or isinstance(
                each, torch.optim.SparseAdam
            ):
                raise UsageError(
                    f"a forecast takes a step and undoes it, which may not work with {type(each).__name__}: use a "
                    "dense optimizer of torch or bitsandbytes, or choose all-reduce SGD"
                )
        self._flat = flat
        self._optimizer = optimizer
        self._late_reads = late_reads
        self._shared = [torch.empty_like(each) for each in flat.buffers]
        self._forecast = [torch.empty_like(each) for each in flat.buffers]
        self._is_in_place = False

    def make(self, *, has_gradients: bool) -> None:
        """Takes a step with the gradients in `.grad`. Neither the optimizer's state nor its hooks see that."""
        torch_private.foreach_copy_(self._shared, self._flat.buffers)
        try:
            if has_gradients:
                self._step()
        finally:  # A script may go on after it has run out of memory.
            torch_private.foreach_copy_(self._forecast, self._flat.buffers)
            self._is_in_place = True

    def _step(self) -> None:
        rank_local = set(parameters_of(self._optimizer)) - set(self._flat.parameters)
        with without_gradients(rank_local):
            for part in parts_of(self._optimizer):
                with _keeping_state(part), torch_private.without_step_hooks(part):
                    part.step()

    def retract(self) -> None:
        """Restores the shared weights. If that loses a script's write, it raises UsageError, on a GPU a step later."""
        if self._is_in_place:
            self._restore()
            self._late_reads.add(
                torch.stack(torch_private.foreach_norm(self._forecast, 1)).sum(), _refuse_write
            )

    def discard(self) -> list[nn.Parameter]:
        """Restores the shared weights, and returns the parameters that still held their forecast."""
        if not self._is_in_place:
            return []
        self._restore()
        return [
            parameter
            for changes, parameters in zip(self._forecast, self._flat.by_buffer, strict=True)
            for change, parameter in zip(views_of(changes, parameters), parameters, strict=True)
            if not change.any()
        ]

    def _restore(self) -> None:
        """It leaves in `_forecast` how the parameters have differed from it."""
        torch_private.foreach_sub_(self._forecast, self._flat.buffers)
        torch_private.foreach_copy_(self._flat.buffers, self._shared)
        self._is_in_place = False


def _refuse_write(distance: float) -> None:
    if distance > 0:
        raise UsageError(
            "the script changes weights between two steps, when they are only this rank's forecast: change them inside "
            "consensus(), make a constraint part of the forward pass, or choose all-reduce SGD"
        )


@contextmanager
def _keeping_state(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Restores the state in place, because a paged optimizer's tensors are in a special kind of memory."""
    entries = {parameter: dict(state) for parameter, state in optimizer.state.items()}
    tensors = {each: None for state in entries.values() for each in state.values() if torch.is_tensor(each)}
    by_kind = defaultdict(list)  # A mixed list would need a kernel for each tensor.
    for each in tensors:
        by_kind[each.device, each.dtype].append(each)
    copies = {kind: [torch.empty_like(each) for each in its] for kind, its in by_kind.items()}
    for kind, originals in by_kind.items():
        torch_private.foreach_copy_(copies[kind], originals)
    try:
        yield
    finally:
        for kind, originals in by_kind.items():
            torch_private.foreach_copy_(originals, copies[kind])
        for parameter in optimizer.state.keys() - entries.keys():
            del optimizer.state[parameter]
        for parameter, state in entries.items():
            optimizer.state[parameter].clear()
            optimizer.state[parameter].update(state)
