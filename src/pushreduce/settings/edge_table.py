"""Reads the rows of an edge list, as networkx, igraph, SNAP, pandas and spreadsheets write it.

`graphs.py` turns the rows into a graph.
"""

from __future__ import annotations

import bz2
import csv
import gzip
import lzma
import re
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from pushreduce.settings.section import SettingsError
from pushreduce.settings.text_file import read_small_text

_MAX_BYTES = 4 << 20
_OPENERS: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
_MARK = re.compile(r"#\s*(directed|undirected)\b(.*)", re.IGNORECASE)
_OF_SNAP = re.compile(r"\s+graph\s*($|[(:])", re.IGNORECASE)
"""What follows the mark in SNAP's files."""
_ATTRIBUTES = re.compile(r"[,;\s]\s*(\{.*\})\s*(#.*)?$")
# networkx writes NumPy's numbers as np.float64(0.25).
_WEIGHT = re.compile(r"""['"]weight['"]\s*:\s*(?:np\.\w+\()?([^,)}]*)""")
_NUMBER = re.compile(r"[-+]?[0-9]{1,18}(\.[0-9]*)?([eE][-+]?[0-9]{1,2})?")
_SOURCES = ("source", "from", "src", "sender", "u", "node1")
_TARGETS = ("target", "to", "dst", "receiver", "v", "node2")

type Node = int | str


class Row(NamedTuple):
    line: int
    source: Node
    target: Node
    weight: float | None


class EdgeTable(NamedTuple):
    rows: list[Row]
    nodes: list[Node]
    """All nodes in ascending order. They are all numbers, or all names."""
    is_directed: bool | None
    """What the file states, if anything."""
    ignored_columns: list[str]


class _Line(NamedTuple):
    number: int
    text: str
    """The line without its comment and networkx's dictionary of attributes."""
    weight: str | None
    """The weight in that dictionary."""


class _Columns(NamedTuple):
    source: int = 0
    target: int = 1
    weight: int | None = 2
    direction: int | None = None
    """The column in which Gephi says "Directed" or "Undirected"."""
    names: Sequence[str] = ()


def read_edge_table(path: str) -> EdgeTable:
    """Returns the content of a file.

    Raises:
        OSError: if the file cannot be opened.
        SettingsError: if it holds no edge list.
    """
    texts = _text_of(path).split("\n")
    marks = _marks_in(path, texts)
    lines = [line for number, text in enumerate(texts, 1) if (line := _line_of(number, text))]
    stated_size = int(lines.pop(0).text) if lines and re.fullmatch(r"\s*[0-9]{1,9}", lines[0].text) else None
    if not lines:
        raise SettingsError(f"{path} has no edges: write one on each line, as in `0 1`")
    delimiter = _delimiter_of(lines[-1].text)
    cells = [_cells_of(path, line, delimiter) for line in lines]
    columns = _Columns()
    if _has_header(cells):
        columns = _columns_of(path, lines.pop(0).text, cells.pop(0), len(cells[0]))
    rows = [_row_of(path, line, own, columns) for line, own in zip(lines, cells, strict=True)]
    if columns.direction is not None:
        marks |= {"".join(own[columns.direction :][:1]).lower() for own in cells} & {"directed", "undirected"}
    if len(marks) > 1:
        raise SettingsError(f"{path} says both directed and undirected: remove one")
    nodes = _nodes_of(path, rows)
    if stated_size not in (None, len(nodes)):
        raise SettingsError(
            f"{path} begins with the number {stated_size}, but its edges have {len(nodes)} nodes: give every node an "
            "edge, or remove that line"
        )
    ignored = [name for place, name in enumerate(columns.names) if name and place not in columns]
    return EdgeTable(rows, nodes, "directed" in marks if marks else None, ignored)


def _text_of(path: str) -> str:
    try:
        return read_small_text(
            path, max_bytes=_MAX_BYTES, opener=_OPENERS.get(Path(path).suffix.lower(), open)
        )
    except ValueError as error:
        raise SettingsError(str(error)) from error
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        if getattr(error, "errno", None):
            raise
        raise SettingsError(
            f"{path} cannot be unpacked ({error}): save it again, or as plain text"
        ) from error


def _marks_in(path: str, texts: Sequence[str]) -> set[str]:
    """Returns which of "directed" and "undirected" the comments say."""
    marks = {number: mark for number, text in enumerate(texts, 1) if (mark := _MARK.fullmatch(text.strip()))}
    if plain := {mark[1].lower() for mark in marks.values() if not mark[2].strip(",; \t")}:
        return plain
    for number, mark in marks.items():
        if mark[1].lower() == "directed" and not _OF_SNAP.match(mark[2]):
            raise SettingsError(
                f"{path}, line {number}: write only `# directed` for a directed graph, or remove the line"
            )
    return {mark[1].lower() for mark in marks.values() if _OF_SNAP.match(mark[2])}


def _line_of(number: int, text: str) -> _Line | None:
    weight = None
    # An attribute, such as a colour, may contain the character that starts a comment.
    if "{" in text.partition("#")[0] and (attributes := _ATTRIBUTES.search(text)):
        text = text[: attributes.start()]
        weight = found[1] if (found := _WEIGHT.search(attributes[1])) else None
    text = text.partition("#")[0].rstrip(",; \t")
    return None if text in ("", "sep=") else _Line(number, text, weight)


def _delimiter_of(text: str) -> str | None:
    """Returns what separates the cells of a line with an edge, or None for any white space."""
    if re.match(r"\s*[0-9]+\s+[0-9]", text):
        return None
    return next((delimiter for delimiter in ";\t," if delimiter in text), None)


def _cells_of(path: str, line: _Line, delimiter: str | None) -> list[str]:
    if line.text.lstrip().startswith("<"):
        raise SettingsError(f"{path} is XML, such as GraphML: save its edges with networkx's write_edgelist")
    if line.text.lstrip().startswith("("):
        raise SettingsError(
            f"{path}, line {line.number}: {line.text[:60]!r} is no edge, because its nodes are tuples: number them "
            "with networkx's convert_node_labels_to_integers"
        )
    if delimiter is None:
        is_header_with_tabs = "\t" in line.text and not re.match(r"\s*[0-9]", line.text)
        return [cell.strip('" ') for cell in line.text.split("\t" if is_header_with_tabs else None)]
    try:
        return [
            cell.strip() for cell in next(csv.reader([line.text], delimiter=delimiter, skipinitialspace=True))
        ]
    except csv.Error as error:
        raise SettingsError(f"{path}, line {line.number}: {error}: check that it is an edge list") from error


def _has_header(cells: Sequence[Sequence[str]]) -> bool:
    """Returns whether the first line names the columns. As an edge, it would not be connected to the others."""
    first, *others = cells
    if not others or all(map(_NUMBER.fullmatch, first[:2])):
        return False
    known = {cell for own in others for cell in own[:2]}
    return first[0] == "" or not (known.intersection(first[:2]) or any(map(_NUMBER.fullmatch, first[:2])))


def _columns_of(path: str, text: str, names: list[str], num_cells: int) -> _Columns:
    if text[0].isspace() and len(names) == num_cells - 1:
        names = ["", *names]
    lowered = [name.lower() for name in names]

    def place_of(*wanted: str) -> int | None:
        return next((place for place, name in enumerate(lowered) if name in wanted), None)

    first = int(lowered[0] in ("", "index", "id", "unnamed: 0"))  # The first column numbers the rows.
    source, target = place_of(*_SOURCES), place_of(*_TARGETS)
    weight = place_of("weight", "weights", "w", "2")  # pandas numbers columns that have no names.
    if source is None or target is None:
        source, target = first, first + 1
        if set(range(target + 1, len(names))) - {weight, place_of("type")}:
            raise SettingsError(
                f"{path} has {len(names) - first} columns, and does not say which hold the nodes: name those "
                "source and target. If it is an adjacency matrix, save its edges instead"
            )
    return _Columns(source, target, weight, place_of("type"), [""] * first + names[first:])


def _row_of(path: str, line: _Line, cells: list[str], columns: _Columns) -> Row:
    where = f"{path}, line {line.number}"
    if not max(columns.source, columns.target) < len(cells) <= (len(columns.names) or 3):
        raise SettingsError(
            f"{where}: {line.text[:60]!r} is no edge: write two nodes and an optional weight, as in `0 1 0.25`, or "
            "name all columns in the first line"
        )
    weight = (
        cells[columns.weight] if columns.weight is not None and columns.weight < len(cells) else line.weight
    )
    try:
        number = float(weight.replace(",", ".")) if weight else None
    except ValueError as error:
        raise SettingsError(
            f"{where}: the weight {str(weight)[:30]!r} is no number: write it like 0.25"
        ) from error
    return Row(line.number, _node(where, cells[columns.source]), _node(where, cells[columns.target]), number)


def _node(where: str, cell: str) -> Node:
    if cell.isascii() and cell.isdigit() and len(cell) < 30:
        return int(cell)
    if cell and not _NUMBER.fullmatch(cell):
        return cell
    if not cell or not float(cell).is_integer():
        raise SettingsError(f"{where}: {cell[:30]!r} is no node: write a whole number or a name")
    return int(float(cell))


def _nodes_of(path: str, rows: Sequence[Row]) -> list[Node]:
    lines = {node: row.line for row in reversed(rows) for node in (row.source, row.target)}
    names = [node for node in lines if isinstance(node, str)]
    if names and len(names) < len(lines):
        name = min(names, key=lines.__getitem__)
        raise SettingsError(
            f"{path}, line {lines[name]}: {name[:30]!r} is no number, unlike other nodes: number all nodes, or name all"
        )
    return sorted(lines, key=_in_natural_order)


def _in_natural_order(node: Node) -> Any:
    """Returns a key by which node2 comes before node10."""
    return (
        node if isinstance(node, int) else (re.sub("[0-9]+", lambda digits: digits[0].zfill(20), node), node)
    )
