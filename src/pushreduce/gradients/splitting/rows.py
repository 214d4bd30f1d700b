"""Finds the rows of a micro-batch, takes some of them, and counts what a loss may be a mean over.

The inputs are read as a table with a row for each sample. Its columns are tensors such as `input_ids`, or lists of
texts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any, Literal, NamedTuple

import torch

_IGNORED_LABEL = -100

Kind = Literal["labels", "next labels", "nonzero", "total"]
"""What is counted in each row of a tensor.

- "labels": the entries other than -100, which marks a label that the loss ignores.
- "next labels": the same without the first position, which a causal language model does not predict.
- "nonzero": the entries that are not 0, as in a mask.
- "total": the sum of all entries, as for weights.
"""


class Count(NamedTuple):
    """A number that each row of a micro-batch has, such as its number of labels."""

    path: str
    """The keys and indices that lead to the counted tensor, joined by dots."""
    kind: Kind
    block: int | None = None
    """The index of the only block that is counted (see `Layout`), or None if all blocks are."""


class Layout(NamedTuple):
    """The arrangement of rows in a micro-batch, which is a tensor or any nesting of dictionaries, lists and tuples.

    The first dimension of each tensor holds the rows, either once or in `num_blocks` blocks. With two blocks and three
    rows, row 0 consists of entries 0 and 3 of a tensor with six, as DPO's chosen and rejected answers do.
    """

    num_blocks: int = 1

    def num_rows(self, inputs: Any) -> int:
        """Returns the number of rows. Inputs of another layout count as one row, and so are never split."""
        lengths = {len(column) for _, column in _columns(inputs)}
        num_rows = max(lengths, default=0) // self.num_blocks
        # Each column must have either one entry for each row, or one for each row in each block.
        fits_layout = num_rows > 0 and lengths <= {num_rows, num_rows * self.num_blocks}
        return num_rows if fits_layout else 1

    def take(self, inputs: Any, rows: range) -> Any:
        """Returns a copy of the inputs with only these rows, which a pass may change in place."""
        return _with_columns(inputs, partial(_rows_of, rows=rows, num_rows=self.num_rows(inputs)))

    def counts_in(self, inputs: Any) -> list[Count]:
        """Returns all that a loss might be a mean over, apart from the rows themselves."""
        num_rows = self.num_rows(inputs)
        counts = []
        for path, column in _columns(inputs):
            # None counts all blocks together. A column with several blocks may also be counted in one.
            blocks = [None] if len(column) == num_rows else [None, *range(self.num_blocks)]
            counts += [Count(path, kind, block) for kind in _kinds_of(column) for block in blocks]
        return counts

    def by_rows(self, inputs: Any, counts: Sequence[Count]) -> dict[Count, list[float]]:
        """Returns each row's number, for each count whose tensor the inputs have.

        All counts are copied from a device together, so that the process waits for a GPU only once.
        """
        columns = dict(_columns(inputs))
        num_rows = self.num_rows(inputs)
        by_device: dict[torch.device, dict[Count, torch.Tensor]] = {}
        for count in counts:
            column = columns.get(count.path)
            if isinstance(column, torch.Tensor):
                by_device.setdefault(column.device, {})[count] = _count_by_row(column, count, num_rows)
        result: dict[Count, list[float]] = {}
        for counted in by_device.values():
            numbers = torch.stack(list(counted.values())).tolist()
            result.update(zip(counted, numbers, strict=True))
        return result


def with_new_containers(inputs: Any) -> Any:
    """Returns all rows of inputs of any layout, in new containers, because a trainer's pass removes the labels."""
    return _with_columns(inputs, lambda column: column)


def with_new_tensors(inputs: Any) -> Any:
    """Returns a copy of all rows of inputs of any layout, which a pass may change in place."""
    return _with_columns(inputs, lambda column: column.clone() if torch.is_tensor(column) else column[:])


def size_of(inputs: Any) -> int:
    """Returns the number of elements in a micro-batch's tensors, which grows with its padded length."""
    return sum(column.numel() for _, column in _columns(inputs) if isinstance(column, torch.Tensor))


def _is_column(value: Any) -> bool:
    """Returns whether the value has an entry for each row. A collator leaves texts in a list or a tuple."""
    if isinstance(value, torch.Tensor):
        return value.dim() > 0
    return isinstance(value, list | tuple) and bool(value) and all(isinstance(item, str) for item in value)


def _columns(inputs: Any, path: tuple[object, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yields the parts of the inputs that have rows, with their paths."""
    if _is_column(inputs):
        yield ".".join(map(str, path)), inputs
    elif isinstance(inputs, Mapping):
        for key, item in inputs.items():
            yield from _columns(item, (*path, key))
    elif isinstance(inputs, list | tuple):
        for index, item in enumerate(inputs):
            yield from _columns(item, (*path, index))


def _with_columns(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Copies the containers in a value, and puts `replace(column)` in the place of each column."""
    if _is_column(value):
        return replace(value)
    if isinstance(value, Mapping):
        result: Any = copy(value)
        for key, item in value.items():
            result[key] = _with_columns(item, replace)
        return result
    if isinstance(value, list | tuple):
        items = [_with_columns(item, replace) for item in value]
        is_named_tuple = hasattr(value, "_fields")
        return type(value)(*items) if is_named_tuple else type(value)(items)
    return value


def _rows_of(column: Any, rows: range, num_rows: int) -> Any:
    """Returns a copy of these rows of a column. `num_rows` is the length of each of its blocks."""
    block_starts = range(0, len(column), num_rows)
    blocks = [column[start + rows.start : start + rows.stop] for start in block_starts]
    if isinstance(column, torch.Tensor):
        return torch.cat(blocks)
    empty = column[:0]  # The texts stay in a list or in a tuple, whichever they came in.
    return sum(blocks, empty)


def _kinds_of(column: Any) -> list[Kind]:
    """Returns the kinds of count that make sense for a column, given its dtype and its dimensions."""
    if not isinstance(column, torch.Tensor) or column.layout != torch.strided or column.is_complex():
        return []
    if column.is_floating_point():
        # Masks and weights have at most one entry for each token. Adding up images would only cost time.
        return ["total"] if column.dim() <= 2 else []
    if not column.is_signed():  # It cannot hold the ignored label, which is negative.
        return ["nonzero", "total"]
    if column.dim() > 1:
        return ["labels", "next labels", "nonzero", "total"]
    return ["labels", "nonzero", "total"]


def _count_by_row(column: torch.Tensor, count: Count, num_rows: int) -> torch.Tensor:
    """Returns a vector with the count of each row of the column."""
    entries = _counted_entries(column, count.kind)
    num_blocks = len(column) // num_rows
    by_block = entries.reshape(num_blocks, num_rows, -1).sum(-1, dtype=torch.float64)
    return by_block.sum(0) if count.block is None else by_block[count.block]


def _counted_entries(column: torch.Tensor, kind: Kind) -> torch.Tensor:
    """Returns a tensor whose sum over a row is that row's count of this kind."""
    match kind:
        case "labels":
            return column.ne(_IGNORED_LABEL)
        case "next labels":
            return column[..., 1:].ne(_IGNORED_LABEL)
        case "nonzero":
            return column.ne(0)
        case "total":
            return column
