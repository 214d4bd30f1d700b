"""Notices when a loss is no longer the one that the equivalence checks have seen, such as after a warm-up.

A check says nothing about a term that the loss lacked then, or that it multiplied by almost 0. Both show in the last
operations of the loss's graph, which cost little to read in every pass.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

import torch

from pushreduce import torch_private

_NUM_OPERATIONS = 48
"""The number of operations that are compared. A loss's terms are added up at the very end of its graph."""
_MAX_GROWTH = 4
"""How many times its largest checked value a factor may be. The error that a check has overlooked grows as much."""


class LossForm(NamedTuple):
    """The last operations that have computed a loss."""

    kinds: tuple[type, ...]
    factors: tuple[float, ...]
    """The magnitude of the constant by which each operation multiplies, or 0 if it has no finite one."""


def form_of(loss: torch.Tensor) -> LossForm:
    """Returns the form of a loss. Call it before the backward pass, which frees the factors."""
    kinds: list[type] = []
    factors = []
    waiting = deque([loss.grad_fn])
    while waiting and len(kinds) < _NUM_OPERATIONS:
        if (operation := waiting.popleft()) is not None:
            kinds.append(type(operation))
            factor = torch_private.constant_factor_of(operation) or 0.0
            factors.append(factor if math.isfinite(factor) else 0.0)
            waiting.extend(source for source, _ in operation.next_functions)
    return LossForm(tuple(kinds), tuple(factors))


class CheckedForms:
    """The forms that a loss has had on this rank in the steps with a check."""

    def __init__(self) -> None:
        self._largest_factors: dict[tuple[type, ...], tuple[float, ...]] = {}

    def add(self, form: LossForm) -> None:
        earlier = self._largest_factors.get(form.kinds, form.factors)
        self._largest_factors[form.kinds] = tuple(map(max, earlier, form.factors, strict=True))

    def covers(self, form: LossForm) -> bool:
        """Returns whether a checked loss has had the same operations, and factors that were not much smaller."""
        if (largest := self._largest_factors.get(form.kinds)) is None:
            return False
        return all(now <= _MAX_GROWTH * checked for now, checked in zip(form.factors, largest, strict=True))
