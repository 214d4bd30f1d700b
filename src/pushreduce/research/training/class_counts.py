"""Shows how many training samples of each class the workers hold: as a few lines, as a CSV file and as a picture."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_MAX_LISTED_WORKERS = 8
_MAX_LISTED_CLASSES = 4


class ClassCounts:
    """The table of the workers' samples by class.

    Args:
        by_class: Each rank's number of samples, for each class. See `partition.count_classes`.
        worker_of_rank: The worker that each rank belongs to.
    """

    def __init__(self, by_class: Mapping[int, np.ndarray], worker_of_rank: Sequence[int]) -> None:
        self._classes = list(by_class)
        self._table = np.zeros((max(worker_of_rank) + 1, len(by_class)), np.int64)
        np.add.at(self._table, list(worker_of_rank), np.column_stack(list(by_class.values())))

    def lines(self) -> list[str]:
        """Returns a measure of the skew, and the largest classes of the first workers."""
        table = self._table
        largest = np.mean(table.max(axis=1) / table.sum(axis=1))
        lines = [f"on average, a worker's largest class is {100 * largest:.0f} % of its samples"]
        for worker, row in enumerate(table[:_MAX_LISTED_WORKERS]):
            order = np.argsort(-row, kind="stable")[: np.count_nonzero(row)]
            parts = [f"{row[i]:,} of class {self._classes[i]}" for i in order[:_MAX_LISTED_CLASSES]]
            if len(rest := order[_MAX_LISTED_CLASSES:]):
                parts.append(f"{row[rest].sum():,} of {len(rest)} more")
            lines.append(f"  worker {worker}: {', '.join(parts)}")
        return lines

    def as_csv(self) -> str:
        """Returns the whole table, with a row for each worker."""
        rows: list[list[object]] = [["worker", *(f"class_{label}" for label in self._classes)]]
        rows += [[worker, *row] for worker, row in enumerate(self._table.tolist())]
        return "".join(",".join(map(str, row)) + "\n" for row in rows)

    def figure(self) -> Figure:
        """Returns a heat map of the table. It imports matplotlib, which other runs need only at their end."""
        from matplotlib.figure import Figure

        figure = Figure(layout="constrained")
        axes = figure.add_subplot(xlabel="class", ylabel="worker")
        figure.colorbar(axes.imshow(self._table, aspect="auto", cmap="Blues", vmin=0), label="samples")
        axes.locator_params(integer=True, min_n_ticks=1)
        columns = range(0, len(self._classes), -(-len(self._classes) // 10))
        axes.set_xticks(columns, [str(self._classes[column]) for column in columns])
        return figure
