"""Assigns a step's rows to the ranks, so that no rank gets most of the long ones.

The ranks' speeds decide how many rows each gets, and this module decides which. Two ranks that take turns on
micro-batches of 400, 100, 300 and 200 tokens would compute 700 and 300 tokens. After one swap, both compute 500.
A micro-batch that must not be split counts as one row, and otherwise every sample does.

A swap never changes a rank's number of rows. So it costs little if a pass takes as long for short rows as for long
ones, as on a GPU that waits for its CPU.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import islice, product
from typing import NamedTuple

from pushreduce.algorithms.base.batch_queue import interleave

_COST_OF_PASS = 0.1
"""The assumed fixed cost of a pass, as a share of a mean micro-batch. It prevents splits that would gain little."""
_MIN_GAIN = 1.01
"""The factor by which a swap must speed up the later of its two ranks."""


class _Swap(NamedTuple):
    """An exchange of `num_rows` rows of the micro-batch `given` for as many of the micro-batch `taken`."""

    given: int
    taken: int
    num_rows: int

    def of_partner(self) -> _Swap:
        """Returns the same exchange as the other rank sees it."""
        return _Swap(self.taken, self.given, self.num_rows)


class _Load:
    """The rows of one rank, and the cost of computing them. See `Assignment.balance` for `row_sizes`.

    Costs are integers, so that all hosts get the same sums, whatever their versions of Python.
    """

    def __init__(self, rows: Counter[int], row_sizes: Sequence[int], cost_of_pass: int) -> None:
        self._rows = rows
        """The rank's number of rows by micro-batch. It belongs to the `Assignment`, and swaps change it in place."""
        self._row_sizes = row_sizes
        self._cost_of_pass = cost_of_pass
        self._num_rows = rows.total()
        self._cost = _size_of(rows, row_sizes) + cost_of_pass * len(rows)

    def cost_per_row(self) -> float:
        """Returns the mean cost of a row. It stands for the rank's time, because a faster rank has more rows."""
        return self._cost / self._num_rows

    def relieve_with(self, partner: _Load) -> bool:
        """Makes the best swap with a rank that finishes earlier, and returns whether any was worth making.

        The best swap is the one after which the higher of the two ranks' costs per row is lowest.
        """

        def worst_cost(swap: _Swap, spare_rows: int = 0) -> float:
            """Returns the cost per row of the later rank after the swap, as if each had time for `spare_rows` more."""
            of_self = self._cost_after(swap) / (self._num_rows + spare_rows)
            of_partner = partner._cost_after(swap.of_partner()) / (partner._num_rows + spare_rows)
            return max(of_self, of_partner)

        # Rows are whole, so a rank may be fast enough for almost one more row than it has got. A swap must
        # not raise the later rank's cost in that case either.
        limit = max(load._cost / (load._num_rows + 1) for load in (self, partner))
        harmless = (swap for swap in self._swaps_with(partner) if worst_cost(swap, spare_rows=1) <= limit)
        best = min(harmless, key=worst_cost, default=None)
        if best is None or _MIN_GAIN * worst_cost(best) >= self.cost_per_row():
            return False
        self._apply(best)
        partner._apply(best.of_partner())
        return True

    def _swaps_with(self, partner: _Load) -> Iterator[_Swap]:
        """Yields for each pair of micro-batches the largest swap, and the one that best evens out the two ranks."""
        # This is the cost that this rank would have if both had the same cost per row.
        even_cost = (self._cost + partner._cost) * self._num_rows / (self._num_rows + partner._num_rows)
        for given, taken in product(self._rows, partner._rows):
            saved_per_row = self._row_sizes[given] - self._row_sizes[taken]
            if saved_per_row <= 0:
                continue
            most_rows = min(self._rows[given], partner._rows[taken])
            yield _Swap(given, taken, most_rows)
            rows_to_even_out = round((self._cost - even_cost) / saved_per_row)
            if 0 < rows_to_even_out < most_rows:
                yield _Swap(given, taken, rows_to_even_out)

    def _cost_after(self, swap: _Swap) -> int:
        """Returns this rank's cost after a swap. It makes one pass for each micro-batch it has rows of."""
        cost = self._cost + swap.num_rows * (self._row_sizes[swap.taken] - self._row_sizes[swap.given])
        if swap.taken not in self._rows:
            cost += self._cost_of_pass
        if swap.num_rows == self._rows[swap.given]:
            cost -= self._cost_of_pass
        return cost

    def _apply(self, swap: _Swap) -> None:
        self._cost = self._cost_after(swap)
        self._rows[swap.taken] += swap.num_rows
        self._rows[swap.given] -= swap.num_rows
        if not self._rows[swap.given]:  # `_cost_after` assumes that every key costs a pass.
            del self._rows[swap.given]


class Assignment:
    """The rows that each rank computes of each micro-batch of a step.

    The constructor makes a first assignment, which `balance` may improve:

    - If all micro-batches stay whole, the ranks take turns. With `num_rows=[1, 1, 1, 1]` and `counts=[2, 2]`, rank 0
      gets the micro-batches 0 and 2, and rank 1 gets 1 and 3.
    - Otherwise each rank gets consecutive rows, which needs the fewest splits. With `num_rows=[4, 4]` and
      `counts=[5, 3]`, rank 0 gets micro-batch 0 and the first row of micro-batch 1. Rank 1 gets the other three rows.

    Args:
        num_rows: The rows of each micro-batch. One that stays whole counts as one row.
        counts: The rows of each rank. Their sum is that of `num_rows`.
    """

    def __init__(self, num_rows: Sequence[int], counts: Sequence[int]) -> None:
        if max(num_rows) == 1:
            # `interleave` deals out the indices, and spreads each rank's turns evenly among the others'.
            turns = {rank: range(count) for rank, count in enumerate(counts)}
            by_rank = list(interleave(range(len(num_rows)), turns).values())
        else:
            index_of_each_row = (index for index, count in enumerate(num_rows) for _ in range(count))
            by_rank = [list(islice(index_of_each_row, count)) for count in counts]
        self._rows_by_rank = [Counter(rows) for rows in by_rank]
        """Each rank's number of rows, by the index of their micro-batch."""

    def balance(self, row_sizes: Sequence[int]) -> None:
        """Swaps rows for as long as that relieves the rank that would finish last.

        Args:
            row_sizes: The size of a row of each micro-batch, with its padding.
        """
        if len(set(row_sizes)) == 1:
            return
        total_size = sum(_size_of(rows, row_sizes) for rows in self._rows_by_rank)
        num_micro_batches = len(row_sizes)
        cost_of_pass = round(_COST_OF_PASS * total_size / num_micro_batches)
        loads = [_Load(rows, row_sizes, cost_of_pass) for rows in self._rows_by_rank if rows]
        while True:
            *earlier, last = sorted(loads, key=_Load.cost_per_row)
            if not any(last.relieve_with(load) for load in earlier):
                return

    def rows_of(self, rank: int) -> dict[int, range]:
        """Returns a rank's rows by the index of their micro-batch, in the order of the step."""
        rows = {}
        for index, count in sorted(self._rows_by_rank[rank].items()):
            # The ranks take a micro-batch's rows in rank order.
            first = sum(rows[index] for rows in self._rows_by_rank[:rank])
            rows[index] = range(first, first + count)
        return rows


@lru_cache
def rows_by_rank(
    num_rows: tuple[int, ...], counts: tuple[int, ...], row_sizes: tuple[int, ...] | None
) -> tuple[dict[int, range], ...]:
    """Returns each rank's rows in an `Assignment`, which is balanced if there are `row_sizes`. Do not change them."""
    assignment = Assignment(num_rows, counts)
    if row_sizes is not None:
        assignment.balance(row_sizes)
    return tuple(map(assignment.rows_of, range(len(counts))))


def _size_of(rows: Counter[int], row_sizes: Sequence[int]) -> int:
    """Returns the total size of a rank's rows, given their number in each micro-batch."""
    return sum(count * row_sizes[index] for index, count in rows.items())
