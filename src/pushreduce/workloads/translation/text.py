"""Reads parallel plain text, such as NAME.en and NAME.de, line by line from plain or gzipped files.

Only a line feed ends a line. Python's `splitlines` also splits at characters such as U+2028, which occur inside
sentences and would misalign all the following pairs.
"""

from __future__ import annotations

import codecs
import gzip
import zlib
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path


def find_text(directory: Path, name: str, language: str) -> Path:
    """Returns the path of the plain or gzipped file that holds one language of the set `name`.

    Raises:
        ValueError: Neither file exists.
    """
    plain = directory / f"{name}.{language}"
    for path in (plain, plain.with_name(f"{plain.name}.gz")):
        if path.is_file():
            return path
    raise ValueError(
        f"cannot find {plain} or {plain.name}.gz: add the file, or correct the directory, set name or language"
    )


def read_lines(path: Path) -> Iterator[str | None]:
    """Yields each line without its Unix or Windows line ending, or None for a line that is not UTF-8 text.

    Raises:
        ValueError: The file cannot be read or decompressed.
    """
    try:
        with gzip.open(path) if path.suffix == ".gz" else open(path, "rb") as file:
            for number, line in enumerate(file):
                if number == 0:
                    line = line.removeprefix(codecs.BOM_UTF8)
                try:
                    text = line.removesuffix(b"\n").removesuffix(b"\r").decode()
                except UnicodeDecodeError:
                    yield None
                else:
                    yield None if "\0" in text else text  # NUL characters indicate UTF-16.
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise ValueError(
            f"{path} cannot be read ({reason}): check its permissions, or download it again"
        ) from error


def read_pairs(source: Path, target: Path) -> Iterator[tuple[str | None, str | None]]:
    """Yields the corresponding lines of both files as pairs.

    Raises:
        ValueError: The files differ in length, which is detected at the end of the shorter one, or one cannot be read.
    """
    lines = (read_lines(source), read_lines(target))
    end = object()
    for number, pair in enumerate(zip_longest(*lines, fillvalue=end)):
        if end in pair:
            counts = [
                number + (half is not end) + sum(1 for _ in rest)
                for half, rest in zip(pair, lines, strict=True)
            ]
            raise ValueError(
                f"{source} has {counts[0]} lines but {target} has {counts[1]}: line i of one must be the translation "
                "of line i of the other"
            )
        yield pair  # type: ignore[misc] # Neither element is `end`.


def read_references(source: Path, target: Path) -> tuple[list[str], list[str]]:
    """Returns all lines of both files of a validation set. No line is skipped, so that scores stay comparable.

    Raises:
        ValueError: The files are empty, a line is empty or is not UTF-8 text, or `read_pairs` fails.
    """
    halves: tuple[list[str], list[str]] = ([], [])
    for number, pair in enumerate(read_pairs(source, target), start=1):
        for path, line, lines in zip((source, target), pair, halves, strict=True):
            if line is None:
                raise ValueError(f"{path}, line {number}, is not UTF-8 text: convert the file to UTF-8")
            if not line.strip():
                raise ValueError(f"{path}, line {number}, is empty: remove this line from both files")
            lines.append(line)
    if not halves[0]:
        raise ValueError(f"{source} and {target} are empty: download them again, or choose another set")
    return halves
