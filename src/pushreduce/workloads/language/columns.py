"""Reads the text column of JSON Lines, JSON, CSV, Parquet and Arrow files, a few rows at a time."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from pushreduce.settings.error_text import explain_missing_extras
from pushreduce.workloads.components.csv_file import MissingColumnError, find_column, read_csv
from pushreduce.workloads.components.data_file import read_table

Cells = Iterator[tuple[str, object]]
"""The place of each row, such as "line 7", and the value in its text column."""

_READ_CHARACTERS = 2**18
_ROWS_AT_ONCE = 256
_BETWEEN_VALUES = re.compile(r"[\s\ufeff]*")
"""Byte-order marks occur between values if files were concatenated."""
_LONGEST_LITERAL = 16
"""A JSON error this close to the end of the text read so far may only mean that a literal or an escape continues."""


class NoTextError(ValueError):
    """A table is intact, but has no text in the wanted column. It may hold metadata."""


def read_column(path: Path, table_format: str, column: str) -> Iterator[str | None]:
    """Yields the text in one column of each row, or None for a null.

    Args:
        table_format: "json", "csv", "parquet" or "arrow".

    Raises:
        NoTextError: A row lacks the column, or the column does not hold text.
        ValueError: The file is damaged.
    """
    remedy = "name the column that holds the text with --column"
    try:
        for place, value in _READERS[table_format](path, column):
            if value is not None and not isinstance(value, str):
                raise NoTextError(
                    f"{path}, {place}, has a value of type {type(value).__name__} in the column {column!r}: {remedy}"
                )
            yield value
    except MissingColumnError as error:
        other = ", or rename the file to *.txt to read it as plain text" if table_format == "csv" else ""
        raise NoTextError(f"{error}: {remedy}{other}") from error


def read_json_rows(path: Path, parse_float: Callable[[str], float] = float) -> Iterator[tuple[int, object]]:
    """Yields the line number and the value of each row of a JSON or JSON Lines file, or raises ValueError."""
    return _JsonStream(path, parse_float).rows()


def read_typed_rows(path: Path, table_format: str, column: str | None = None) -> Iterator[dict[str, Any]]:
    """Yields the rows of a "parquet" or "arrow" file, with all columns or only one, or raises ValueError."""
    with explain_missing_extras():
        import pyarrow

    try:
        for batch in (_parquet_batches if table_format == "parquet" else _arrow_batches)(path, column):
            for start in range(0, len(batch), _ROWS_AT_ONCE):
                yield from batch.slice(start, _ROWS_AT_ONCE).to_pylist()
    except (pyarrow.ArrowException, OSError) as error:
        reason = " ".join(str(error).split())
        raise ValueError(
            f"{path} cannot be read as {table_format.title()} ({reason}): download or copy it again"
        ) from error


def _parquet_batches(path: Path, column: str | None) -> Iterator[Any]:
    import pyarrow.parquet

    # Without a buffer size, a whole row group would be read at once, and it may be the whole file.
    with pyarrow.parquet.ParquetFile(path, buffer_size=2**20, pre_buffer=False) as file:
        names = file.schema_arrow.names
        wanted = None if column is None else [names[_index_of(column, names, path)]]
        for batch in file.iter_batches(_ROWS_AT_ONCE, columns=wanted, use_threads=False):
            yield batch if column is None else batch.select([0])  # Several columns may have the name.


def _arrow_batches(path: Path, column: str | None) -> Iterator[Any]:
    import pyarrow

    with pyarrow.memory_map(str(path)) as file:
        is_stream = file.read_at(6, 0) != b"ARROW1"  # `datasets` writes streams.
        reader = (pyarrow.ipc.open_stream if is_stream else pyarrow.ipc.open_file)(file)
        wanted = None if column is None else [_index_of(column, reader.schema.names, path)]
        for batch in reader if is_stream else map(reader.get_batch, range(reader.num_record_batches)):
            yield batch if wanted is None else batch.select(wanted)


def _index_of(column: str, names: list[str], path: Path) -> int:
    if (index := find_column(names, column)) is None:
        raise MissingColumnError(path, column, names)
    return index


def _csv_cells(path: Path, column: str) -> Cells:
    return ((f"line {number}", cell) for number, (cell,) in read_csv(path, [column]))


def _typed_cells(table_format: str, path: Path, column: str) -> Cells:
    try:
        for number, row in enumerate(read_typed_rows(path, table_format, column), 1):
            (value,) = row.values()
            # Some writers do not mark their strings as such.
            yield f"row {number}", value.decode() if isinstance(value, bytes) else value
    except UnicodeDecodeError as error:
        raise ValueError(
            f"the column {column!r} of {path} is not UTF-8 text: choose another --column"
        ) from error


def _json_cells(path: Path, column: str) -> Cells:
    for number, value in read_json_rows(path):
        if isinstance(value, dict):
            names = list(value)
            if (index := find_column(names, column)) is None:
                raise MissingColumnError(f"{path}, line {number},", column, names)
            yield f"line {number}", value[names[index]]
        else:
            raise NoTextError(
                f"{path}, line {number}, is not a JSON object: write each document as {{{json.dumps(column)}: ...}}"
            )


class _JsonStream:
    """A JSON file that is parsed one row at a time. Files named *.json hold JSON Lines as often as an array."""

    def __init__(self, path: Path, parse_float: Callable[[str], float]) -> None:
        self._path = path
        self._parts = read_table(path, _READ_CHARACTERS, by_line=False)
        self._decoder = json.JSONDecoder(parse_float=parse_float)
        self._text = ""
        self._position = 0
        self._line = 1

    def rows(self) -> Iterator[tuple[int, object]]:
        """Yields the line number and value of each element of the file's array, or else of each value in the file."""
        if self._peek() != "[" or self._has_several_arrays():
            while self._peek():
                yield self._line, self._value()
            return
        self._position += 1
        while self._peek() != "]":
            yield self._line, self._value()
            if self._peek() == ",":
                self._position += 1
            elif self._peek() != "]":
                raise self._error(self._line, "Expecting ',' or ']'")
        self._position += 1
        if self._peek():
            raise self._error(self._line, "Extra data after the array")

    def _has_several_arrays(self) -> bool:
        """Looks only at the text that has been read, because a single array may be the whole file."""
        try:
            _, end = self._decoder.raw_decode(self._text, self._position)
        except json.JSONDecodeError, RecursionError:
            return False
        return self._text[end:].lstrip("\ufeff \t\r\n").startswith("[")

    def _peek(self) -> str:
        """Skips whitespace and returns the next character, or "" at the end of the file."""
        while True:
            space = _BETWEEN_VALUES.match(self._text, self._position)
            assert space is not None
            self._advance(space.end())
            if self._position < len(self._text) or not self._read_more():
                return self._text[self._position : self._position + 1]

    def _value(self) -> object:
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._position)
            except json.JSONDecodeError as error:
                line = self._line + self._text.count("\n", self._position, error.pos)
                is_cut = (
                    error.msg.startswith("Unterminated") or len(self._text) - error.pos < _LONGEST_LITERAL
                )
                if not (is_cut and self._read_more()):
                    raise self._error(
                        line, error.msg.removesuffix(" at").removesuffix(" starting")
                    ) from error
            except RecursionError as error:
                raise self._error(self._line, "It is nested too deeply") from error
            else:
                self._advance(end)
                return value

    def _advance(self, position: int) -> None:
        self._line += self._text.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """Doubles the unparsed text, so that a long row is not parsed many times. It returns False at the end."""
        parts = [self._text[self._position :]]
        num_new = 0
        while num_new <= len(parts[0]) and (part := next(self._parts, "")):
            parts.append(part)
            num_new += len(part)
        self._text = "".join(parts)
        self._position = 0
        return num_new > 0

    def _error(self, line: int, reason: str) -> ValueError:
        as_json = ", and write rows with json.dumps() instead of str()" if "double quotes" in reason else ""
        return ValueError(
            f"{self._path}, line {line}, is not valid JSON ({reason}): correct or remove that row{as_json}"
        )


_READERS: dict[str, Callable[[Path, str], Cells]] = {
    "json": _json_cells,
    "csv": _csv_cells,
    "parquet": partial(_typed_cells, "parquet"),
    "arrow": partial(_typed_cells, "arrow"),
}
