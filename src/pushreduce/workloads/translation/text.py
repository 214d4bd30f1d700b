"""Reads parallel plain text, such as NAME.en and NAME.de, line by line from plain or compressed files.

Only a line feed ends a line. Python's `splitlines` also splits at characters such as U+2028, which occur inside
sentences and would misalign all the following pairs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import IO

from pushreduce.settings.text_file import UNDECODABLE, not_text_error
from pushreduce.workloads.components.data_file import COMPRESSION_SUFFIXES, find_entry, name_of, open_text


def find_text(directory: Path, name: str, language: str) -> Path:
    """Returns the path of the plain or compressed file that holds one language of the set `name`.

    Raises:
        ValueError: There is no such file.
    """
    plain = directory / f"{name}.{language}"
    # Notepad appends .txt to the name under which a file is saved.
    names = [f"{plain.name}{text}{packed}" for text in ("", ".txt") for packed in ("", *COMPRESSION_SUFFIXES)]
    if path := find_entry(plain.parent, *names):
        return path
    raise ValueError(
        f"cannot find {plain} or {plain.name}.gz: add the file, or correct the directory, set name or language"
    )


def read_lines(path: Path | IO[bytes]) -> Iterator[str | None]:
    """Yields each line of a file or stream without its line ending, or None for a line that is not valid text.

    Raises:
        ValueError: The file cannot be read or decompressed, or is not a text file.
    """
    with open_text(path, keep_carriage_returns=True) as file:
        for line in file:
            is_text = UNDECODABLE not in line and "\0" not in line
            yield line.removesuffix("\n").removesuffix("\r") if is_text else None


def read_valid_lines(path: Path | IO[bytes]) -> Iterator[str]:
    """Yields the lines like `read_lines`, but raises a ValueError for a line that is not valid text."""
    for number, line in enumerate(read_lines(path), start=1):
        if line is None:
            raise not_text_error(name_of(path), number)
        yield line


def count_to_last_text(lines: Sequence[str | None]) -> int:
    """Returns the number of lines without the blank lines at the end, which editors add and remove."""
    return next((number for number in range(len(lines), 0, -1) if not _is_blank(lines[number - 1])), 0)


def _is_blank(line: str | None) -> bool:
    return line is not None and not line.strip()


def read_pairs(source: Path, target: Path) -> Iterator[tuple[str | None, str | None]]:
    """Yields the corresponding lines of both files as pairs. One file may have more blank lines at its end.

    Raises:
        ValueError: The files differ in length, which is detected at their end, or one cannot be read.
    """
    end = object()
    num_lines = [0, 0]
    num_to_last_text = [0, 0]
    for number, pair in enumerate(
        zip_longest(read_lines(source), read_lines(target), fillvalue=end), start=1
    ):
        for side, line in enumerate(pair):
            if line is not end:
                num_lines[side] = number
                if not _is_blank(line):  # type: ignore[arg-type] # It is not `end`.
                    num_to_last_text[side] = number
        if end not in pair:
            yield pair  # type: ignore[misc] # Neither element is `end`.
    if num_lines[0] != num_lines[1] and num_to_last_text[0] != num_to_last_text[1]:
        raise ValueError(
            f"{source} has {num_lines[0]} lines but {target} has {num_lines[1]}: line i of one must be the "
            "translation of line i of the other"
        )


def read_references(source: Path, target: Path) -> tuple[list[str], list[str]]:
    """Returns all lines of both files of a validation set, up to the last pair with text.

    No line before that is skipped, so that scores stay comparable.

    Raises:
        ValueError: The files are empty, a line is empty or is not UTF-8 text, or `read_pairs` fails.
    """
    halves: tuple[list[str], list[str]] = ([], [])
    pairs = list(read_pairs(source, target))
    num_pairs = max(map(count_to_last_text, zip(*pairs, strict=True)), default=0)
    for number, pair in enumerate(pairs[:num_pairs], start=1):
        for path, line, lines in zip((source, target), pair, halves, strict=True):
            if line is None:
                raise not_text_error(name_of(path), number)
            if not line.strip():
                raise ValueError(f"{path}, line {number}, is empty: remove this line from both files")
            lines.append(line)
    if not halves[0]:
        raise ValueError(f"{source} and {target} are empty: download them again, or choose another set")
    return halves
