"""Cuts a trainer's micro-batches by rows, for steps that have too few of them to keep all hosts busy.

A piece's loss needs a weight, which depends on what the loss is a mean over. A trial on the first micro-batch finds it,
and also shows whether the loss couples the rows, as a contrastive one does. It shows nothing about a property that all
of its rows share, such as their class, so it is repeated when they first differ in one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from copy import copy
from typing import Any, NamedTuple

import torch

_IGNORED_LABEL = -100
_OF_WEIGHTS = ("label", "mask", "weight")


class Cutter(NamedTuple):
    """Cuts inputs whose tensors hold `num_blocks` runs of rows, such as DPO's chosen and rejected answers."""

    num_blocks: int
    divisor: str = "rows"
    """The loss is a mean over the "rows", "labels" or "next labels", or has a divisor that is "common" to the step."""

    def num_rows(self, inputs: Any) -> int:
        """Inputs of an unknown layout count as one row."""
        if not isinstance(inputs, Mapping):
            return 1
        values = [each for each in inputs.values() if not isinstance(each, bool | None)]
        if not values or not all(torch.is_tensor(each) and each.dim() > 0 for each in values):
            return 1
        count = max(map(len, values)) // self.num_blocks
        return count if {len(each) for each in values} <= {count, count * self.num_blocks} else 1

    def piece(self, inputs: Any, rows: range) -> tuple[Any, float]:
        """Returns some rows of the inputs, and the weight of their loss."""
        count = self.num_rows(inputs)
        if len(rows) == count:
            return inputs, 1.0
        piece = copy(inputs)
        for name, each in inputs.items():
            if torch.is_tensor(each):
                piece[name] = torch.cat([block[rows.start : rows.stop] for block in each.split(count)])
        return piece, self._size_of(piece) / (self._size_of(inputs) or 1)

    def _size_of(self, inputs: Any) -> int:
        if self.divisor in ("common", "rows"):
            return 1 if self.divisor == "common" else self.num_rows(inputs)
        labels = inputs["labels"][..., 1:] if self.divisor == "next labels" else inputs["labels"]
        return int(labels.ne(_IGNORED_LABEL).sum())


def _parts_of_trial(count: int) -> tuple[range, range]:
    return range(count // 3 or 1), range(count // 3 or 1, count)


def uneven_properties(cutter: Cutter, inputs: Any) -> dict[str, bool]:
    """Returns the labels and masks in which the rows differ, and whether the pieces of a trial differ in each."""
    if (count := cutter.num_rows(inputs)) == 1:
        return {}
    found = {}
    for name, each in inputs.items():
        if torch.is_tensor(each) and (
            not each.is_floating_point() or any(map(name.__contains__, _OF_WEIGHTS))
        ):
            for subject, values in {name: each, f"ignored {name}": each == _IGNORED_LABEL}.items():
                sums = values.reshape(len(each) // count, count, -1).sum((0, 2), dtype=torch.float64)
                if sums.min() != sums.max():
                    first, second = (sums[part.start : part.stop].mean() for part in _parts_of_trial(count))
                    found[subject] = bool(first != second)
    return found


def trial(cutter: Cutter, inputs: Any, loss_of: Callable[[Any], float], tolerance: float) -> Cutter | None:
    """Returns a cutter whose weighted pieces have the loss of the whole inputs, if there is one."""
    if (count := cutter.num_rows(inputs)) == 1:
        return None
    parts = _parts_of_trial(count)
    whole = loss_of(inputs)
    losses = [loss_of(cutter.piece(inputs, each)[0]) for each in parts]
    labels = inputs.get("labels")
    has_classes = torch.is_tensor(labels) and not labels.is_floating_point()
    # Where several fit equally well, as without any padding, the earlier ones are the more common.
    divisors = [
        "common",
        *["labels"] * has_classes,
        *["next labels"] * (has_classes and labels.dim() > 1),
        "rows",
    ]
    for candidate in (cutter._replace(divisor=each) for each in divisors):
        weights = (candidate.piece(inputs, each)[1] for each in parts)
        total = sum(weight * loss for weight, loss in zip(weights, losses, strict=True) if weight)
        if whole and math.isclose(total, whole, rel_tol=tolerance):
            return candidate
    return None
