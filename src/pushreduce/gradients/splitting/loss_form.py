"""Notices when a loss is no longer the one that the equivalence checks have seen, such as after a warm-up.

A check says nothing about a term that the loss lacked then, or whose weight was almost 0. Both show in the last
operations of the loss's graph, which cost little to read in every pass.
"""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from typing import NamedTuple

import torch
from torch.autograd.graph import Node

from pushreduce import torch_private

_NUM_OPERATIONS = 48
"""The number of operations that are compared. A loss's terms are added up at the very end of its graph."""
_MAX_GROWTH = 4
"""How many times its largest checked value a weight may be. The error that a check has overlooked grows as much."""


class _Result(NamedTuple):
    """One result of an operation in the graph."""

    node: Node
    number: int

    @property
    def sources(self) -> list[_Result]:
        """The operation's inputs that need a gradient."""
        return [_Result(node, number) for node, number in self.node.next_functions if node is not None]

    @property
    def is_scalar(self) -> bool:
        return torch_private.is_scalar_output(self.node, self.number)

    @property
    def is_term(self) -> bool:
        """Whether the operation reduces a tensor to a single number, as a mean or a cross-entropy does."""
        return self.is_scalar and not all(source.is_scalar for source in self.sources)

    @property
    def kind(self) -> str | type:
        """The operation's name. Its class would not do, because a script may define that anew in every pass."""
        name = self.node.name()
        return type(self.node) if name == "CompiledFunctionBackward" else name  # All compiled graphs have it.


class LossForm:
    """The last operations that have computed a loss, and the weights with which its parts count.

    Create it before the backward pass, and read `weights` afterwards. A term's weight is the gradient that reaches
    it, so it does not matter how the script has combined the terms. Reading a value from a GPU waits for the work
    before it, which happens if the loss has several terms, or a constant factor that lies on the GPU.
    """

    def __init__(self, loss: torch.Tensor) -> None:
        results = _last_results(loss)
        self.kinds = tuple(result.kind for result in results)
        # A loss may also combine whole tensors, as `(errors + beta * divergences).mean()` does.
        self._factors = [torch_private.constant_factor_of(result.node) or 0.0 for result in results]
        self._gradients = [0.0] * len(results)
        terms = {result for result in results if result.is_term}
        for index, result in enumerate(results if len(terms) > 1 else ()):
            if index == 0 or result in terms:
                result.node.register_prehook(partial(_note_gradient, self._gradients, index, result.number))

    @property
    def weights(self) -> list[float]:
        """Two magnitudes for each operation: its constant factor, and its weight as a term. Either may be 0."""
        # The loss itself comes first. Its gradient is 1, unless a trainer or a `GradScaler` has scaled it.
        of_terms = [gradient / (self._gradients[0] or 1.0) for gradient in self._gradients]
        return [weight if math.isfinite(weight) else 0.0 for weight in (*self._factors, *of_terms)]

    def is_like(self, other: LossForm) -> bool:
        """Returns whether both losses have the same operations, and no weight is much larger in either."""
        if self.kinds != other.kinds:
            return False
        pairs = zip(self.weights, other.weights, strict=True)
        return all(max(pair) <= _MAX_GROWTH * min(pair) for pair in pairs)


def _last_results(loss: torch.Tensor) -> list[_Result]:
    """Returns the loss and the results from which it was computed, the nearest first."""
    results: list[_Result] = []
    waiting = deque([] if loss.grad_fn is None else [_Result(loss.grad_fn, loss.output_nr)])
    while waiting and len(results) < _NUM_OPERATIONS:
        results.append(waiting.popleft())
        waiting.extend(results[-1].sources)
    return results


def _note_gradient(
    magnitudes: list[float], index: int, number: int, gradients: tuple[torch.Tensor | None, ...]
) -> None:
    if (gradient := gradients[number]) is not None:
        magnitudes[index] = abs(gradient.item())


class CheckedForms:
    """The forms that a loss has had on this rank in the micro-batches with a check."""

    def __init__(self) -> None:
        self._largest_weights: dict[tuple[str | type, ...], list[float]] = {}

    def add(self, form: LossForm) -> None:
        weights = form.weights
        earlier = self._largest_weights.get(form.kinds, weights)
        self._largest_weights[form.kinds] = list(map(max, earlier, weights, strict=True))

    def covers(self, form: LossForm) -> bool:
        """Returns whether a checked loss has had the same operations, and weights that were not much smaller."""
        if (largest := self._largest_weights.get(form.kinds)) is None:
            return False
        return all(now <= _MAX_GROWTH * checked for now, checked in zip(form.weights, largest, strict=True))
