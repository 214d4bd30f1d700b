"""Copies generated tables into the README files and docs/, so that no table is maintained by hand."""

from __future__ import annotations

import os
import re
from pathlib import Path

from experiments.harness.checkout import EXPERIMENTS, ROOT


def documents(root: Path) -> list[Path]:
    """Returns the pages that describe the whole project: README.md and docs/*.md of the checkout `root`."""
    return [root / "README.md", *sorted((root / "docs").glob("*.md"))]


def copy_tables() -> None:
    """Copies each table into the pages that mark it with `<!-- table: FILE -->`."""
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *EXPERIMENTS.rglob("*.md")):
        for name in re.findall(r"^<!-- table: (\S+) -->$", page.read_text(), flags=re.MULTILINE):
            insert_table(page, (page.parent / name).resolve())


def insert_table(readme: Path, source: Path) -> None:
    """Copies the table `source` between `<!-- table: SOURCE -->` and `<!-- end of table -->` in `readme`.

    It does nothing if `readme` does not exist or has no such marker.

    Raises:
        ValueError: if the end marker is missing, because the rest of the page would be lost.
    """
    if not readme.exists():
        return
    mark = f"<!-- table: {os.path.relpath(source, readme.resolve().parent)} -->\n"
    before, found, after = readme.read_text().partition(mark)
    if found:
        _, end, rest = after.partition("<!-- end of table -->")
        if not end:
            raise ValueError(f"{readme} has no <!-- end of table --> after {mark.strip()}: add it")
        readme.write_text(before + mark + source.read_text() + end + rest)
