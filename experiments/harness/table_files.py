"""Reads and writes the CSV files and Markdown tables of the experiments."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from experiments.harness.readme_tables import insert_table


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Returns the rows of a CSV file, keyed by the names in its first line."""
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def write_rows(
    path: Path,
    rows: Iterable[Mapping[str, Any]],
    columns: Sequence[str] | None = None,
    *,
    num_digits: int | None = None,
) -> None:
    """Writes a CSV file.

    Args:
        columns: the keys to write. If it is None, they are the keys of the first row.
        num_digits: the significant digits to which floats are rounded. If it is None, they are not rounded.
    """
    rows = list(rows)
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, columns or list(rows[0]), extrasaction="ignore", lineterminator="\n")
        writer.writeheader()
        writer.writerows({key: _rounded(value, num_digits) for key, value in row.items()} for row in rows)


def replace_rows(path: Path, rows: Sequence[Mapping[str, Any]], key: Sequence[str]) -> None:
    """Writes `rows` to a CSV file, in place of its rows that have the same values in the `key` columns."""
    replaced = {tuple(str(row[name]) for name in key) for row in rows}
    earlier = read_rows(path) if path.exists() else []
    kept = [row for row in earlier if tuple(row[name] for name in key) not in replaced]
    write_rows(path, [*kept, *rows], list(rows[0]), num_digits=5)


def _rounded(value: Any, num_digits: int | None) -> Any:
    return float(f"{value:.{num_digits}g}") if num_digits and isinstance(value, float) else value


def markdown_table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Returns a Markdown table that ends with a newline."""
    first, *others = (f"| {' | '.join(map(str, cells))} |\n" for cells in (headings, *rows))
    return "".join([first, "|" + "---|" * len(headings) + "\n", *others])


def write_table(path: Path, table: str) -> None:
    """Writes a Markdown table, and copies it into the README.md next to it if that page marks it."""
    path.write_text(table)
    insert_table(path.parent / "README.md", path.resolve())
