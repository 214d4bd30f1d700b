"""Says how the gradients and the logged values of row slices combine to those of their whole micro-batch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.gradients.splitting.rows import Count, Layout, with_new_containers

Operation = Literal["sum", "max", "min", "concatenate", "first"]


class Reduction(NamedTuple):
    """The way in which a value of a micro-batch follows from the values of its slices.

    There is no operation "mean". A mean is a "sum" with a divisor:

    - `Reduction("sum")` adds up the slices' values.
    - `Reduction("sum", "rows")` is the mean over the rows.
    - `Reduction("sum", count)` is the mean over what a `Count` counts, such as the labels.
    """

    operation: Operation = "sum"
    """How the slices' weighted values are combined. "first" takes the value of the first slice."""
    divisor: Count | Literal["rows"] | None = None
    """What the value is a mean over, or None if it is no mean. A slice's weight is its share of the divisor."""


MEAN_OVER_ROWS = Reduction("sum", "rows")


class Split(NamedTuple):
    """All that must be known about a loss in order to compute it in slices."""

    layout: Layout
    """How the rows are arranged in the inputs of a micro-batch."""
    gradient: Reduction
    """How the gradients of the slices combine to the gradient of the micro-batch."""
    values: Mapping[str, Reduction]
    """The reductions of the values that a pass logs, by their names."""


@dataclass(frozen=True)
class RowSlice:
    """Some or all rows of one of a step's micro-batches.

    For example, a micro-batch has 4 rows with 10, 10, 20 and 60 labels, and a slice has the rows `range(0, 2)`. The
    slice's weight is 2/4 if the loss is a mean over the rows, 20/100 if it is a mean over the labels, and 1 if it is a
    sum.
    """

    number: int
    """The position of the micro-batch in its step."""
    whole: Any
    """The inputs of the micro-batch."""
    rows: range = range(1)
    """The slice's rows within the micro-batch. A whole micro-batch counts as a single row."""
    split: Split | None = None
    """How the micro-batch is split, or None if the slice is the whole micro-batch."""
    num_copies: int = 1
    """The number of ranks that compute this whole micro-batch, each with a fraction of its weight."""

    def inputs(self) -> Any:
        """Returns the slice's inputs in new containers, so that a pass may add or remove entries."""
        if self.split is None:
            return with_new_containers(self.whole)
        return self.split.layout.take(self.whole, self.rows)

    @cached_property
    def weight(self) -> float:
        """The factor on this slice's gradient and loss. Finding it may count all labels of the micro-batch."""
        return 1 / self.num_copies if self.split is None else self.weight_in(self.split.gradient)

    def weight_in(self, reduction: Reduction) -> float:
        """Returns the factor on a value of this slice: its share of the divisor for a mean, and otherwise 1.

        The share is 0 if the divisor is 0. If the inputs lack the counted tensor, the share of the rows is used.
        """
        if self.split is None or reduction.divisor is None:
            return 1.0
        layout = self.split.layout
        count = reduction.divisor
        count_by_row = None if count == "rows" else layout.by_rows(self.whole, [count]).get(count)
        if count_by_row is None:
            return len(self.rows) / layout.num_rows(self.whole)
        total = sum(count_by_row)
        in_slice = sum(count_by_row[self.rows.start : self.rows.stop])
        return in_slice / total if total else 0.0


def combined(operation: Operation, values: Sequence[Any]) -> Any:
    """Applies an operation to the weighted values of slices, which are in the order of their rows."""
    if operation == "first" or len(values) == 1:
        return values[0]
    if operation == "concatenate":
        return torch.cat(list(values))
    stacked = torch.stack(list(values))
    if operation == "sum":
        return stacked.sum(0)
    return stacked.amax(0) if operation == "max" else stacked.amin(0)


@contextmanager
def weighing_gradients(model: nn.Module, weight: float) -> Iterator[None]:
    """Returns a context whose backward passes add `weight` times their gradient to `.grad`.

    It divides the earlier gradients by the weight on entry, and multiplies the sum by it on exit. Setting them aside
    instead would take the memory of a second copy. Scaling in a hook would also change a gradient that the loss itself
    takes with `autograd.grad`. With a weight of 0, the new gradients are discarded instead.
    """
    if weight == 1:
        yield
        return
    parameters = list(model.parameters())  # The pass may unfreeze some.
    if weight == 0:  # The gradient of a mean over nothing is not finite.
        with without_gradients(parameters):  # On exit, it puts the earlier gradients back.
            yield
        return
    scale_gradients(parameters, 1 / weight)
    try:
        yield
    finally:  # A script may catch the error, and keep its earlier gradients.
        scale_gradients(parameters, weight)


@torch.no_grad()
def scale_gradients(parameters: Sequence[nn.Parameter], factor: float) -> None:
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    if gradients and factor != 1:
        torch_private.foreach_mul_(gradients, factor)
