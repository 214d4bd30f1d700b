"""Merges the values that the ranks' passes have logged into those that one machine would have logged."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from pushreduce.engine.batches.micro_batches import WholeMicroBatches
from pushreduce.integrations.cutting.cut import MEAN_OVER_ROWS, Operation, Piece, Reduction, combined
from pushreduce.integrations.cutting.trial import as_logged, is_zero


class Origin(NamedTuple):
    """The micro-batch to which a value belongs."""

    step: int
    number: int


class _Term(NamedTuple):
    """One piece's part of a logged value."""

    origin: Origin
    first_row: int
    name: str
    operation: Operation
    value: Any
    """It is weighted already."""
    is_exact: bool


class LoggedValues:
    """One rank's values since the last merge. Numbers become tensors of float64 on the CPU."""

    def __init__(self, source: WholeMicroBatches) -> None:
        self._source = source
        self._terms: list[_Term] = []

    def add(self, step: int, piece: Piece, values: Mapping[str, Any]) -> None:
        """Notes what one of this rank's passes has logged."""
        if self._source.is_repeated_everywhere and self._source.ranks.rank > 0:
            return
        for name, given in values.items():
            value = as_logged(given)
            known = Reduction("first") if piece.cut is None else piece.cut.values.get(name)
            reduction = known or (MEAN_OVER_ROWS if isinstance(value, torch.Tensor) else Reduction("first"))
            is_exact = known is not None or is_zero(value)
            if reduction.divisor is not None:
                weight = piece.weight_in(reduction)
                value = weight * value if weight else torch.zeros_like(value)  # A mean over nothing is NaN.
            origin = Origin(step, piece.number)
            self._terms.append(_Term(origin, piece.rows.start, name, reduction.operation, value, is_exact))

    def merge(self) -> dict[Origin, dict[str, Any]]:
        """Returns each micro-batch's values by name, in the order of one machine. It is collective."""
        told = self._source.worker.coordinator.meet("the values that the passes have logged", self._terms)
        self._terms = []
        terms: defaultdict[Origin, defaultdict[str, list[_Term]]] = defaultdict(lambda: defaultdict(list))
        for term in sorted((term for each in told for term in each), key=attrgetter("origin", "first_row")):
            terms[term.origin][term.name].append(term)
            if not term.is_exact:
                self._source.note_inexact_value(term.name)
        return {
            origin: {
                name: combined(each[0].operation, [term.value for term in each])
                for name, each in by_name.items()
            }
            for origin, by_name in terms.items()
        }
