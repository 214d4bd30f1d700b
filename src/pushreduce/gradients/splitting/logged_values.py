"""Merges the values that the ranks' passes have logged into those that one machine would have logged."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.splitting.equivalence_check import as_logged, is_zero
from pushreduce.gradients.splitting.split import MEAN_OVER_ROWS, Operation, Reduction, RowSlice, combined


class MicroBatchId(NamedTuple):
    """The micro-batch to which a value belongs."""

    step: int
    number: int
    """The position of the micro-batch in its step."""


class _Term(NamedTuple):
    """One slice's part of a logged value."""

    origin: MicroBatchId
    first_row: int
    """The index of the slice's first row in its micro-batch."""
    num_rows: int
    is_whole: bool
    """Whether the slice is the whole micro-batch."""
    name: str
    operation: Operation | None
    """How the terms of a value combine, or None if the split has no reduction for this value."""
    weight: float | None
    """The slice's share in a mean, or None if the value is no mean. An unknown reduction gets the share of rows."""
    value: Any

    def weighted(self) -> Any:
        """Returns the value times its weight, if it has a weight."""
        if self.weight is None:
            return self.value
        # A mean over nothing is NaN, and would stay NaN if it were multiplied by its weight of 0.
        return self.weight * self.value if self.weight else torch.zeros_like(self.value)


class LoggedValues:
    """Collects what one rank's passes log, until all ranks merge their values.

    For example, one rank logs an accuracy of 1.0 for 3 rows of a micro-batch, and another logs 0.0 for the fourth row.
    If the accuracy is a mean over the rows, `merge` gives both ranks 0.75. Numbers become tensors of float64 on the
    CPU.

    Args:
        divider: Divides the micro-batches among the ranks, and tells the user what differs from one machine.
    """

    def __init__(self, divider: DividedMicroBatches) -> None:
        self._divider = divider
        self._terms: list[_Term] = []
        self.own_sums: defaultdict[str, float] = defaultdict(float)
        """This rank's part of the sum of each number over the micro-batches that have not been merged yet."""

    def add(self, step: int, row_slice: RowSlice, values: Mapping[str, Any]) -> None:
        """Notes what one of this rank's passes has logged. `values` has the logged values by their names."""
        if self._divider.is_repeated_everywhere and self._divider.ranks.rank > 0:
            return  # Rank 0 has computed the same micro-batch, which must count only once.
        origin = MicroBatchId(step, row_slice.number)
        for name, given in values.items():
            value = as_logged(given)  # A number becomes a tensor, whereas a text stays as it is.
            if row_slice.split is not None and isinstance(value, torch.Tensor):
                known_reduction = row_slice.split.values.get(name)
            else:
                # A whole micro-batch has only one term, and a value that is no number cannot be combined.
                known_reduction = Reduction("first")
            # An unknown reduction is weighted as a mean over the rows, in case `_guessed` takes it for one.
            reduction = known_reduction or MEAN_OVER_ROWS
            weight = None if reduction.divisor is None else row_slice.weight_in(reduction)
            operation = known_reduction.operation if known_reduction else None
            term = _Term(
                origin=origin,
                first_row=row_slice.rows.start,
                num_rows=len(row_slice.rows),
                is_whole=row_slice.split is None,
                name=name,
                operation=operation,
                weight=weight,
                value=value,
            )
            self._keep(term)

    def discard(self, step: int) -> None:
        """Forgets what the passes of a step have logged, because they will be run again."""
        kept = [term for term in self._terms if term.origin.step != step]
        self._terms = []
        self.own_sums.clear()
        for term in kept:
            self._keep(term)

    def _keep(self, term: _Term) -> None:
        self._terms.append(term)
        if isinstance(term.value, torch.Tensor) and term.value.dim() == 0:
            self.own_sums[term.name] += float(term.weighted())

    def merge(self) -> dict[MicroBatchId, dict[str, Any]]:
        """Returns each micro-batch's values by name, in the order of one machine. It is collective.

        The collected values are then forgotten.
        """
        values, _ = self.merge_and_gather("the values that the passes have logged", None)
        return values

    def merge_and_gather(self, call: str, own: Any) -> tuple[dict[MicroBatchId, dict[str, Any]], list[Any]]:
        """Returns the result of `merge` and each rank's `own`, which travels in the same message.

        Args:
            call: The name of this collective call, which appears in the error if a rank makes a different one.
            own: Any further value of this rank. The second result lists these values in rank order.
        """
        by_rank = self._divider.coordinator.all_gather_object(call, (self._terms, own))
        terms_by_rank, gathered = zip(*by_rank, strict=True)
        self._terms = []
        self.own_sums.clear()
        return self._by_micro_batch(terms_by_rank), list(gathered)

    def _by_micro_batch(self, terms_by_rank: Sequence[list[_Term]]) -> dict[MicroBatchId, dict[str, Any]]:
        """Groups all ranks' terms by micro-batch and by name, and merges each group into one value."""
        terms: dict[MicroBatchId, dict[str, list[_Term]]] = {}
        for term in sorted(chain(*terms_by_rank), key=attrgetter("origin", "first_row")):
            terms.setdefault(term.origin, {}).setdefault(term.name, []).append(term)
        return {
            origin: {name: self._merged(terms) for name, terms in by_name.items()}
            for origin, by_name in terms.items()
        }

    def _merged(self, terms: Sequence[_Term]) -> Any:
        """Returns a micro-batch's value from those of its slices, and reports a value that may be inexact."""
        # Two hosts may both have computed the micro-batch if their batches have just begun to differ. The divider
        # reports that difference.
        if whole := next((term for term in terms if term.is_whole), None):
            return whole.value
        first = terms[0]
        if first.operation is None:
            # Zeros give zeros under any reduction, so a guess cannot make them inexact.
            if not all(is_zero(term.value) for term in terms):
                self._divider.notices.say(
                    f"warning: the logged {first.name!r} may differ from one machine's, because it is taken for a mean "
                    "over the rows of each micro-batch. That does not change the gradients"
                )
            return _guessed(terms)
        if first.operation == "first" and any(term.value != first.value for term in terms[1:]):
            self._divider.notices.note_difference(
                f"the slices of a micro-batch have disagreed on {first.name!r}"
            )
        return combined(first.operation, [term.weighted() for term in terms])


def _guessed(terms: Sequence[_Term]) -> Any:
    """Returns the likely value of a micro-batch when the reduction of its terms is unknown.

    Values with an entry for each row are concatenated. Other values of equal shape are taken to be means over the rows.
    Failing both, the first slice's value is returned.
    """
    shapes = [term.value.shape for term in terms]
    has_rows = all(shape[:1] == (term.num_rows,) for shape, term in zip(shapes, terms, strict=True))
    shapes_of_one_row = {shape[1:] for shape in shapes}
    if has_rows and len(shapes_of_one_row) == 1:
        return combined("concatenate", [term.value for term in terms])
    if len(set(shapes)) == 1:
        return combined("sum", [term.weighted() for term in terms])
    return terms[0].value
