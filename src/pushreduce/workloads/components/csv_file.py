"""Reads named columns from CSV and TSV files, as programs and spreadsheets write them."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, count, islice
from pathlib import Path

from pushreduce.workloads.components.data_file import plain_name, read_table

_MAX_TITLE_LINES = 10
_MAX_CELL_CHARACTERS = 2**31 - 1
_NUM_SHOWN_COLUMNS = 12
_NO_DELIMITER = "\ud800"
"""The delimiter of a file with one column. `csv` needs one, and decoded text never has half a surrogate pair."""
_OPENING_QUOTE = re.compile('(^|[,;\t|])"')


class MissingColumnError(ValueError):
    """A table lacks a column. The message lists its columns and leaves the remedy to the caller."""

    def __init__(self, place: Path | str, column: str, names: Iterable[str]) -> None:
        shown = ", ".join(repr(name[:40]) for name in islice(names, _NUM_SHOWN_COLUMNS))
        super().__init__(f"{place} has no column {column!r} (it has {shown or 'none'})")


def find_column(names: Sequence[str], column: str) -> int | None:
    """Returns the index of a column, or None. Without an exact match, case and surrounding spaces are ignored."""
    found = [i for i, name in enumerate(names) if name == column] or [
        i for i, name in enumerate(names) if name.strip().lower() == column.strip().lower()
    ]
    return found[0] if found else None


def read_csv(path: Path, columns: Sequence[str]) -> Iterator[tuple[int, list[str]]]:
    """Yields the line number and the cells in `columns` of each row that is not empty.

    The delimiter is the comma, semicolon, tab or bar with which the header has these columns. Titles and empty rows
    may precede the header, and files that were joined may repeat it. If the header of a CSV file has only one cell, so
    has every row, because a spreadsheet that would write semicolons does not quote commas.

    Raises:
        MissingColumnError: The header lacks a column.
        ValueError: A row does not fit the header, its quotes are wrong, or `read_table` fails.
    """
    csv.field_size_limit(_MAX_CELL_CHARACTERS)  # By default, a cell cannot hold a long document.
    lines = read_table(path)
    first_lines = list(islice(lines, _MAX_TITLE_LINES))
    if not "".join(first_lines).strip():
        return
    num_titles, delimiter = _find_header(path, first_lines, columns)
    # A space that follows every delimiter of the header belongs to the delimiter.
    is_spaced = 0 < first_lines[num_titles].count(delimiter) == first_lines[num_titles].count(f"{delimiter} ")
    # Each of several files that were joined may have had a byte order mark.
    lines = (line.removeprefix("\ufeff") for line in chain(first_lines[num_titles:], lines))
    lines = _without_padding(lines, delimiter, is_spaced=is_spaced)
    rows = csv.reader(lines, delimiter=delimiter, strict=True)
    remedy = "put cells with delimiters, quotes or line breaks into quotes, and double the quotes in them"
    number = num_titles + 1
    try:
        header = _distinct(names := next(rows))
        indices = [index for column in columns if (index := find_column(header, column)) is not None]
        if not "".join(header[max(indices) + 1 :]).strip():  # A cell there would be the rest of the last one.
            header = header[: max(indices) + 1]
        number = num_titles + rows.line_num + 1
        for row in rows:
            is_header = row == names and len(row) > 1  # A single cell may equal the header by chance.
            if "".join(row).strip() and not is_header:
                is_short = len(row) <= max(indices)
                if is_short or "".join(row[len(header) :]).strip():
                    raise ValueError(
                        f"{path}, line {number}, has {len(row)} cells but the header has {len(header)}: "
                        f"{'add a delimiter for each missing cell, or ' if is_short else ''}{remedy}"
                    )
                if delimiter == "\t" and _holds_several_rows(row):
                    raise ValueError(
                        f"{path}, line {number}, has a quote that merges the rows up to line "
                        f"{num_titles + rows.line_num}: put cells that begin with a quote into quotes, and double the "
                        "quotes in them. If those lines are one row, save the table with commas"
                    )
                yield number, [row[index] for index in indices]
            number = num_titles + rows.line_num + 1
    except csv.Error as error:
        reason = str(error).replace(f"'{_NO_DELIMITER}'", "the end of the line")
        raise ValueError(f"{path}, line {number}, is not valid CSV ({reason}): {remedy}") from error


def _distinct(names: list[str]) -> list[str]:
    """Numbers the later columns of one name as pandas does, so that they can be chosen or reported as unused."""
    distinct = []
    taken = set(names)
    numbers = dict[str, Iterator[int]]()
    for name in names:
        if name in numbers and name.strip():
            distinct.append(next(new for number in numbers[name] if (new := f"{name}.{number}") not in taken))
        else:
            distinct.append(name)
            numbers[name] = count(1)
    return distinct


def _holds_several_rows(row: list[str]) -> bool:
    """Returns whether each line of a TSV row could be a row. Lines that all start with a tab are likely code."""
    lines = [line for line in "\t".join(row).split("\n") if line.strip()]
    are_rows = all(line.count("\t") == len(row) - 1 for line in lines)
    return len(row) > 1 and are_rows and not all(line.startswith("\t") for line in lines[1:])


def _without_padding(lines: Iterable[str], delimiter: str, *, is_spaced: bool = False) -> Iterator[str]:
    """Removes the spaces around quoted cells, whose quotes would otherwise be read as text.

    Args:
        is_spaced: whether a space follows every delimiter. Only then may a padded cell have several lines.
    """
    if delimiter == "\t":  # Programs write such files without any quoting.
        yield from lines
        return
    bound = re.escape(delimiter)
    inside = '"[^"]*(?:""[^"]*)*'
    closed = rf' *{inside}(") *(?={bound}|[\r\n]*\Z)'
    unclosed = rf" *{inside}\Z" if is_spaced else rf"{inside}\Z"
    quoted = re.compile(rf"(?:^|(?<={bound}))(?:{closed}|{unclosed})")
    space = re.compile(rf'(?<={bound}) (?! *")')
    is_in_cell = False
    for line in lines:
        if '"' not in line and (is_in_cell or not is_spaced):
            yield line
            continue
        text = '"' + line if is_in_cell else line
        first = 1 if is_in_cell else 0
        parts = []
        end = 0
        is_in_cell = False
        for cell in quoted.finditer(text):
            is_in_cell = cell[1] is None
            parts += [text[end : cell.start()], cell[0].lstrip(" ") if is_in_cell else cell[0].strip(" ")]
            end = cell.end()
        parts.append(text[end:])
        if is_spaced:
            parts[::2] = [space.sub("", part) for part in parts[::2]]
        yield "".join(parts)[first:]


def find_header(path: Path, is_header: Callable[[list[str]], bool]) -> list[str]:
    """Returns the cells of the first line at the top that `is_header` accepts, or nothing. `read_table` may fail."""
    lines = list(islice(read_table(path), _MAX_TITLE_LINES))
    return next((cells for _, _, cells in _possible_headers(path, lines) if is_header(cells)), [])


def _find_header(path: Path, lines: Sequence[str], columns: Sequence[str]) -> tuple[int, str]:
    """Returns the number of lines above the header, and the delimiter."""
    names: list[str] = []
    for number, delimiter, cells in _possible_headers(path, lines):
        if all(find_column(cells, column) is not None for column in columns):
            return number, _NO_DELIMITER if len(cells) == 1 and delimiter != "\t" else delimiter
        names = max(names, [cell for cell in cells if cell.strip()], key=len)
    alone = find_column([line.strip().strip('"') for line in lines], columns[0])
    if alone and len(columns) == 1 and len(names) == 1:
        raise ValueError(
            f"{path} has its header {columns[0]!r} in line {alone + 1}, and above a single column a title cannot be "
            "told from data: remove the lines above it"
        )
    missing = next((column for column in columns if find_column(names, column) is None), columns[0])
    raise MissingColumnError(path, missing, names)


def _possible_headers(path: Path, lines: Sequence[str]) -> Iterator[tuple[int, str, list[str]]]:
    """Yields the index of each line that may be the header, with each delimiter and the cells that it gives."""
    delimiters = "\t,;|" if plain_name(path).suffix.lower() == ".tsv" else ",;\t|"
    has_titles = is_in_cell = False
    for number, line in enumerate(lines):
        cells_by_delimiter = {
            delimiter: next(csv.reader(_without_padding([line], delimiter), delimiter=delimiter), [])
            for delimiter in delimiters
        }
        for delimiter, cells in cells_by_delimiter.items():
            # In a file with one column, the lines above would be data rather than titles.
            if (len(cells) > 1 or not has_titles) and not is_in_cell:
                yield number, delimiter, _distinct(cells)
        has_titles |= any(cell.strip() for cell in max(cells_by_delimiter.values(), key=len))
        opens_cell = _OPENING_QUOTE.search(line) is not None
        is_in_cell ^= line.count('"') % 2 == 1 and (is_in_cell or opens_cell)
