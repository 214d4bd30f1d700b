"""Turns the bytes of a user's file into text, whichever editor or system saved it."""

from __future__ import annotations

import codecs
import io
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, TextIO

UNDECODABLE = "\udcff"
"""The character that `decoded` puts in place of invalid bytes. It is a lone surrogate, so no valid text has it."""

_HEAD_BYTES = 4096
_NOT_TEXT = {
    rb"PK\x03\x04": "is a zip archive or an office document: unpack it, or save it as plain text or CSV",
    rb"(?s).{257}ustar(\x00|  \x00)": "is a tar archive: unpack it",
    rb"%PDF-|\{\\rtf": "is a PDF or RTF document: save it as plain text",
    rb"version https://git-lfs\.github\.com/spec/": "is only a Git LFS pointer: fetch its content with git lfs pull",
}
_MAX_NUL_FRACTION = 0.01
"""The largest share of NUL characters at the start of a text file.

Text may have a stray NUL character. A binary file has many.
"""
_MARK_ERRORS = "pushreduce.mark"
codecs.register_error(_MARK_ERRORS, lambda error: (UNDECODABLE, error.end))

_HAS_NUL = "has NUL characters, so it is binary or UTF-16 without a byte-order mark: save it as UTF-8 text"

encoding_of = json.detect_encoding
"""Returns the codec, which drops any byte-order mark, for the first bytes of a text in UTF-8, UTF-16 or UTF-32."""


def decoded(file: io.BufferedReader, name: str, *, keep_carriage_returns: bool = False) -> TextIO:
    """Returns the text of a stream, with "\\n" as its line ending. Invalid bytes become `UNDECODABLE`.

    Args:
        name: What messages call the stream.
        keep_carriage_returns: Whether a carriage return is left as it is and does not end a line. This has no effect
            on a file that ends its lines with carriage returns alone.

    Raises:
        ValueError: The stream does not start like text.
    """
    head = file.peek(_HEAD_BYTES)[:_HEAD_BYTES]
    for signature, problem in _NOT_TEXT.items():
        if re.match(signature, head):
            raise ValueError(f"{name} {problem}")
    encoding = encoding_of(head)
    start = head.decode(encoding, "replace")
    if start.count("\0") > max(1, _MAX_NUL_FRACTION * len(start)):
        raise ValueError(f"{name} {_HAS_NUL}")
    is_classic_mac = "\r" in start[:-1] and "\n" not in start
    newline = "\n" if keep_carriage_returns and not is_classic_mac else None
    return io.TextIOWrapper(file, encoding, _MARK_ERRORS, newline)


def valid_parts(text: TextIO, name: str, max_characters: int = -1, *, by_line: bool = True) -> Iterator[str]:
    """Yields `decoded` text in consecutive parts of at most `max_characters`, and raises ValueError at invalid bytes.

    Args:
        by_line: Whether every line ending also ends a part.
    """
    read = text.readline if by_line else text.read
    number = 1
    while part := read(max_characters):
        if UNDECODABLE in part:
            raise not_text_error(name, number + part.count("\n", 0, part.index(UNDECODABLE)))
        number += part.count("\n")
        yield part


def not_text_error(name: str, line_number: int) -> ValueError:
    """Returns the error for a line with invalid bytes."""
    excel = ', which Excel calls "CSV UTF-8"' if name.lower().endswith(".csv") else ""
    return ValueError(f"{name}, line {line_number}, is not UTF-8 text: convert the file to UTF-8{excel}")


def read_small_text(path: Path | str, *, max_bytes: int, opener: Callable[..., IO[Any]] = open) -> str:
    """Returns the text of a file that a user wrote, without a byte-order mark and with "\\n" as the line ending.

    It reads at most one byte more than `max_bytes`, so it also answers at once for a huge file or an endless pipe.

    Args:
        opener: Opens the file, as `gzip.open` does.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if the file is too large or is not text. The one-line message starts with the path.
    """
    with opener(path, "rb") as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise ValueError(
            f"{path} is larger than the limit of {max_bytes // 1024} KiB for such a file: "
            "check that it is the right file"
        )
    with decoded(io.BufferedReader(io.BytesIO(content)), str(path)) as stream:
        text = "".join(valid_parts(stream, str(path)))
    if "\0" in text:  # PowerShell's `>>` appends UTF-16 to a file in any encoding.
        raise ValueError(f"{path} {_HAS_NUL}")
    return text
