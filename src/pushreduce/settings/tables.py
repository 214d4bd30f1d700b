"""Lays out the tables that commands print. They are plain text, whatever the terminal's width and colours."""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence
from typing import Literal

from rich import box
from rich.align import Align
from rich.console import Console
from rich.table import Table
from rich.text import Text


def text_table(rows: Sequence[Sequence[str]], *, justify: Literal["left", "right"] = "right") -> str:
    """Returns aligned rows, of which the first holds the headings. `justify` applies from the second column on."""
    return _laid_out(Table(box=None, pad_edge=False), rows, justify)


def markdown_table(rows: Sequence[Sequence[str]]) -> str:
    """Returns `text_table` in Markdown."""
    headings, rule, *lines = _laid_out(Table(box=box.MARKDOWN), rows, "right").split("\n")[1:-1]
    rule = rule.replace("-|", ":|").replace(":|", "-|", 1)  # rich does not mark the columns' alignment.
    return "".join(f"{line}\n" for line in (headings, rule, *lines))


def _laid_out(table: Table, rows: Sequence[Sequence[str]], justify: Literal["left", "right"]) -> str:
    # Unlike a column's own justification, `Align` keeps a cell's last spaces. `Text` keeps brackets from being markup.
    headings, *body = (
        [Align(Text(cell), justify if index else "left") for index, cell in enumerate(row)] for row in rows
    )
    for heading in headings:
        table.add_column(heading)
    for cells in body:
        table.add_row(*cells)
    text = io.StringIO()
    Console(file=text, width=sys.maxsize, height=1, color_system=None, force_jupyter=False).print(table)
    return "\n".join(line.rstrip() for line in text.getvalue().splitlines())
