"""Selects the text files and tables of a directory, and streams their documents.

Documents come in parts, so that a long one never has to fit into memory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from io import StringIO
from itertools import chain, groupby
from pathlib import Path

from pushreduce.settings.error_text import listed
from pushreduce.workloads.components.data_file import (
    is_archive,
    is_description,
    is_system_file,
    may_be_data,
    open_bytes,
    open_text,
    plain_name,
    read_text,
)
from pushreduce.workloads.language.columns import NoTextError, read_column

_FORMAT_OF_SUFFIX = {
    **dict.fromkeys((".txt", ".text", ".md", ".markdown", ".rst"), "text"),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "json"),
    **dict.fromkeys((".csv", ".tsv"), "csv"),
    ".parquet": "parquet",
}
_WITHOUT_TEXT = (
    *(".png", ".jpg", ".jpeg", ".gif", ".svg", ".webp"),
    *(".safetensors", ".pt", ".pth", ".ckpt", ".gguf", ".onnx", ".bin", ".npy", ".npz", ".model"),
)
"""The suffixes of illustrations, weights, token files and vocabularies."""
_START_OF_JSON = re.compile(r'\s*(\[\s*)?\{\s*"[^"\n]*"\s*:')

_PART_CHARACTERS = 2**18
_DEFAULT_COLUMN = "text"
_END_OF_WORD = re.compile(r"[^\s\u2581](?=[ \n])")
"""Matches the last character of a word. SentencePiece writes a space as U+2581."""
_UP_TO_LAST_WORD = re.compile(f".*{_END_OF_WORD.pattern}", re.DOTALL)
_SURROGATE = re.compile("[\ud800-\udfff]")


def named_format(path: Path) -> str | None:
    """Returns the format that a file's suffix stands for, if any."""
    return _FORMAT_OF_SUFFIX.get(_suffix(path))


def is_arrow(path: Path) -> bool:
    """Returns whether `path` names an Arrow file.

    `select_files` leaves these out, because `datasets` keeps its cached results beside the data.
    """
    return path.suffix == ".arrow"


def is_document(path: Path) -> bool:
    """Returns whether a file is named as plain text, and is not one that describes a data set."""
    return named_format(path) == "text" and not is_description(path)


def may_be_unread_text(path: Path) -> bool:
    """Returns whether a file of a format that is not read, such as PDF or HTML, may hold text that is then left out.

    It does not if a file of its name has a format that is read, since the user has then converted it.
    """
    if named_format(path) or is_arrow(path) or _suffix(path) in _WITHOUT_TEXT:
        return False
    name = plain_name(path)
    converted = (
        name.with_name(stem + suffix) for stem in (name.stem, name.name) for suffix in _FORMAT_OF_SUFFIX
    )
    return (
        path.is_file()
        and path.stat().st_size > 0
        and may_be_data(path)
        and not any(map(Path.exists, converted))
    )


def format_of(path: Path, *, wants_column: bool) -> str:
    """Returns "text", or the table format of `read_column`. The content decides if the suffix is unknown.

    Args:
        wants_column: Whether the user has named a column. JSON is then recognised even in a file named like text.
    """
    if is_arrow(path):
        return "arrow"
    named = named_format(path)
    if named is not None and not (named == "text" and wants_column):
        return named
    with open_bytes(path) as file:
        if file.read(5) == b"PAR1\x15":
            return "parquet"
    return "json" if looks_like_json(path) else "text"


def looks_like_json(path: Path) -> bool:
    """Returns whether a text file starts like a JSON object or an array of objects."""
    with open_text(path) as file:
        return _START_OF_JSON.match(file.read(1000)) is not None


def select_files(directory: Path, column: str) -> tuple[list[Path], dict[Path, str]]:
    """Returns the sorted files under a directory that hold text, and the reason for skipping each of the others.

    A directory that is skipped as a whole has one entry.

    Raises:
        ValueError: A table is damaged, and others with its suffix hold text, so that it is probably part of the data.
    """
    skipped: dict[Path, str] = {}
    damaged: dict[Path, ValueError] = {}
    files = []

    def skip_unreadable(error: OSError) -> None:
        skipped[Path(error.filename)] = f"it cannot be listed ({error.strerror})"

    for parent, folders, names in os.walk(directory, onerror=skip_unreadable):
        for name in [*folders, *names]:
            path = Path(parent, name)
            if is_system_file(name):
                skipped[path] = "it belongs to the operating system or a tool"
            elif path.is_dir():
                if path.is_symlink():
                    skipped[path] = "it is a link to a directory, which is read only if you name it"
            elif reason := _reason_to_skip(path):
                skipped[path] = reason
            elif error := _error_of_first_row(path, column):
                skipped[path] = str(error).replace(str(path), path.name, 1)
                if not isinstance(error, NoTextError):
                    damaged[path] = error
            else:
                files.append(path)
        folders[:] = [name for name in folders if not is_system_file(name)]
    # A README.md describes a set of *.txt or *.parquet files, but it is part of a set of *.md files.
    descriptions = {path for path in files if path.parent == directory and is_description(path)}
    suffixes = {_suffix(path) for path in files if path not in descriptions}
    if parts_of_data := [path for path in damaged if _suffix(path) in suffixes]:
        raise damaged[min(parts_of_data)]
    # It must not stand in for tables or archives that cannot be read.
    suffixes |= {_suffix(path) for path in skipped if _may_hold_data(path)}
    for path in descriptions:
        if suffixes and _suffix(path) not in suffixes:
            skipped[path] = "it describes the other files, and is read only if you name it"
    return sorted(path for path in files if path not in skipped), skipped


def no_files_error(directories: str, skipped: dict[Path, str]) -> ValueError:
    """Returns the error for directories without any text, which explains one of the skipped files."""
    example = largest_skipped(skipped)
    if example is None:
        suffixes = listed((f"*{suffix}" for suffix in _FORMAT_OF_SUFFIX), "or")
        return ValueError(
            f"no {suffixes} files in {directories}: give text files or a directory that contains some"
        )
    return ValueError(f"no file in {directories} can be used; for example, {example}")


def largest_skipped(skipped: dict[Path, str]) -> str | None:
    """Says why the file that most likely holds the user's text is skipped. System files do not count."""
    candidates = sorted(path for path in skipped if not is_system_file(path.name))
    if not candidates:
        return None
    path = max(
        candidates, key=lambda path: (_may_hold_data(path), path.stat().st_size if path.is_file() else 0)
    )
    return f"{path} is skipped: {skipped[path]}"


def _may_hold_data(path: Path) -> bool:
    is_table = named_format(path) not in (None, "text")
    return (is_table or is_archive(path)) and not is_system_file(path.name)


def _reason_to_skip(path: Path) -> str | None:
    named = named_format(path)
    if not path.is_file():
        return "it is a broken link or not a regular file"
    if is_archive(path):
        return "unpack it first"
    if named is None:
        return "its suffix is not that of a text file, so it is read only if you name it"
    if plain_name(path) != path and plain_name(path).is_file():
        return f"it is the compressed form of {plain_name(path).name}"
    return None


def _error_of_first_row(path: Path, column: str) -> ValueError | None:
    """Returns why a table gives no text, if it does not. Directories of text often have metadata in such files."""
    if (named := named_format(path)) is not None and named != "text":
        try:
            next(read_column(path, named, column), None)
        except ValueError as error:
            return error
    return None


def _suffix(path: Path) -> str:
    return plain_name(path).suffix.lower()


class Documents:
    """The documents in a set of files. A document is a text file or a table's row, or its text between separator lines.

    Args:
        paths: Files and directories. A directory contributes the files that `select_files` chooses.
        separator: The line that separates documents, ignoring whitespace around it.
        column: The column of a table that holds the text. The default is "text".

    Raises:
        ValueError: A path does not exist or is a pipe, or there are no files.
    """

    def __init__(
        self, paths: Sequence[Path], separator: str | None = None, column: str | None = None
    ) -> None:
        self._separator = None if separator is None else separator.strip()
        self._column = column or _DEFAULT_COLUMN
        self._wants_column = column is not None
        self.files: list[Path] = []
        self.skipped: dict[Path, str] = {}
        """The reason for skipping each file. Empty files are added as the documents are read."""
        self.warnings: dict[Path, str] = {}
        """What the user should know about the files that have been read."""
        for path in paths:
            if not path.exists():
                raise ValueError(f"{path} does not exist: correct the path")
            if not path.is_dir() and not path.is_file():
                raise ValueError(
                    f"{path} is not a regular file, and the text is read several times: save it first"
                )
            files, skipped = select_files(path, self._column) if path.is_dir() else ([path], {})
            self.files += files
            self.skipped |= skipped
        if not self.files:
            raise no_files_error(" ".join(map(str, paths)), self.skipped)
        for path in self.files:  # The user may name a file that its directory leaves out.
            self.skipped.pop(path, None)

    def unused_data(self) -> list[Path]:
        """Returns the skipped entries that the user probably means to train on. A small table is rather metadata."""
        num_bytes = sum(path.stat().st_size for path in self.files)

        def may_hold_text(path: Path) -> bool:
            if path.is_file() and _may_hold_data(path) and not is_archive(path):
                return path.stat().st_size > num_bytes
            return path.is_dir() or may_be_unread_text(path)

        return sorted(path for path in self.skipped if not is_system_file(path.name) and may_hold_text(path))

    def __iter__(self) -> Iterator[str]:
        """Yields the documents that are not blank. A file that cannot be read raises a ValueError."""
        return map("".join, self.in_parts())

    def in_parts(self) -> Iterator[Iterator[str]]:
        """Yields each document as an iterator of its parts, which is valid until the next document is requested."""
        for path in self.files:
            is_empty = True
            for is_text, group in groupby(self._read(path), lambda text: text is not None):
                parts = cut_between_words(filter(None, group), _PART_CHARACTERS) if is_text else iter(())
                blank: list[str] = []
                for part in parts:
                    if not part.isspace():
                        is_empty = False
                        yield chain(blank, [part], parts)
                        break
                    blank.append(part)
            if is_empty:
                self.skipped[path] = "it has no text"

    def _read(self, path: Path) -> Iterator[str | None]:
        """Yields consecutive pieces of a file's text, with None between documents."""
        file_format = format_of(path, wants_column=self._wants_column)
        if file_format == "text":
            if looks_like_json(path):
                self.warnings[path] = (
                    "it looks like JSON but was read as plain text; give --column to read one field"
                )
            yield from self._separate(read_text(path, _PART_CHARACTERS, by_line=self._separator is not None))
            return
        num_empty = num_repaired = 0
        for cell in read_column(path, file_format, self._column):
            text, num_halves = without_surrogates(cell or "")
            num_empty += not text.strip()
            num_repaired += num_halves
            lines = StringIO(text, newline=None)  # Line endings are translated as in a text file.
            yield from self._separate([lines.read()] if self._separator is None else lines)
            yield None
        counts = {"rows without text": num_empty, "invalid characters replaced with U+FFFD": num_repaired}
        if any(counts.values()):
            self.warnings[path] = ", ".join(f"{what}: {count:,}" for what, count in counts.items() if count)

    def _separate(self, lines: Iterable[str]) -> Iterator[str | None]:
        """Replaces separator lines with None. A long line comes in several pieces, none of which is a separator."""
        is_line_start = True
        for line in lines:
            is_whole = is_line_start and (line.endswith("\n") or len(line) < _PART_CHARACTERS)
            yield None if is_whole and line.strip() == self._separator else line
            is_line_start = line.endswith("\n")


def without_surrogates(text: str) -> tuple[str, int]:
    """Replaces halves of surrogate pairs, which JSON can hold where an emoji was truncated, and counts them."""
    return _SURROGATE.subn("\ufffd", text)


def cut_between_words(pieces: Iterable[str], max_characters: int) -> Iterator[str]:
    """Yields the concatenated pieces in parts that end with a word, unless a word is longer than `max_characters`.

    No token spans the end of a word, so the parts have the same tokens as the whole. The cuts depend only on the text.
    """
    pending: list[str] = []
    num_pending = 0
    for piece in pieces:
        pending.append(piece)
        num_pending += len(piece)
        if num_pending > max_characters:
            text = "".join(pending)
            start = 0
            while len(text) - start > max_characters:
                end = end_of_last_word(text, start, start + max_characters)
                yield text[start:end]
                start = end
            pending = [text[start:]]
            num_pending = len(text) - start
    if num_pending:
        yield "".join(pending)


def subdivide(part: str, min_characters: int) -> Iterator[str]:
    """Yields a part in shorter ones, each up to the first word that ends after `min_characters`. No word is cut."""
    start = 0
    while match := _END_OF_WORD.search(part, start + min_characters):
        yield part[start : match.end()]
        start = match.end()
    yield part[start:]


def end_of_last_word(text: str, start: int, stop: int) -> int:
    """Returns the position after the last word that ends in `text[start:stop]`, or `stop` if there is none."""
    match = _UP_TO_LAST_WORD.match(text, start, stop + 1)
    return stop if match is None else match.end()
