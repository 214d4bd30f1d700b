"""Reads the rows of JSON, CSV, Parquet and Arrow files as dictionaries, a few at a time.

JSON and CSV go through the readers of `prepare-text`. Those of `datasets` guess one type for each column, and would
turn the response "007" into 7.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from pushreduce.workloads.components.csv_file import find_header, read_csv
from pushreduce.workloads.language.columns import read_json_rows, read_typed_rows
from pushreduce.workloads.language.documents import format_of, is_arrow, named_format


class WrittenNumber(float):
    """A JSON number that remembers its spelling, because a model that is to answer 3.10 must not learn 3.1."""

    def __init__(self, text: str) -> None:
        self.text = text


def as_json(value: object) -> str:
    """Returns the text of `json.dumps`, but with each number as the data spells it. `json` has no hook for that."""
    match value:
        case WrittenNumber():
            return value.text
        case list():
            return f"[{', '.join(map(as_json, value))}]"
        case dict():
            return f"{{{', '.join(f'{as_json(name)}: {as_json(item)}' for name, item in value.items())}}}"
    return json.dumps(value, ensure_ascii=False)


def is_named_as_table(path: Path) -> bool:
    return is_arrow(path) or named_format(path) not in (None, "text")


def kind_of(path: Path) -> str:
    """Returns "text", "json", "csv", "parquet" or "arrow"."""
    return format_of(path, wants_column=True)


def read_rows(path: Path, is_header: Callable[[list[str]], bool]) -> Iterator[tuple[str, object]]:
    """Yields the place of each row, for messages, and its value. A text file has no rows.

    Args:
        is_header: Recognises the header of a CSV file, which titles may precede. Without one, there are no rows.

    Raises:
        ValueError: The file is damaged.
    """
    match kind_of(path):
        case "json":
            for number, row in read_json_rows(path, WrittenNumber):
                yield f"{path}, line {number},", {"messages": row} if isinstance(row, list) else row
        case "csv":
            if names := [name for name in find_header(path, is_header) if name.strip()]:
                for number, cells in read_csv(path, names):
                    yield f"{path}, line {number},", dict(zip(names, cells, strict=True))
        case "parquet" | "arrow" as kind:
            for number, row in enumerate(read_typed_rows(path, kind), 1):
                yield f"{path}, row {number},", {name: _as_written(value) for name, value in row.items()}


def _as_written(value: Any) -> Any:
    """Removes the nulls with which Arrow gives all objects of a column the same keys."""
    if isinstance(value, dict):
        return {name: _as_written(item) for name, item in value.items() if item is not None}
    return list(map(_as_written, value)) if isinstance(value, list) else value
