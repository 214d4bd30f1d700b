"""Reads text files as editors save them: in UTF-8, or in the encoding that a byte-order mark announces."""

from __future__ import annotations

import codecs
from pathlib import Path

# The mark of little-endian UTF-32 starts with that of UTF-16, so it must be tried first.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def encoding_of(head: bytes) -> str:
    """Returns the codec for a file that starts with `head`, which should hold at least its first four bytes.

    Every codec that is returned drops the byte-order mark.
    """
    return next((codec for mark, codec in _MARKS.items() if head.startswith(mark)), "utf-8-sig")


def read_small_text(path: Path | str, *, max_bytes: int) -> str:
    """Returns the text of a file that a user wrote, without a byte-order mark and with "\\n" as the line ending.

    It reads at most one byte more than `max_bytes`, so it also answers at once for a huge file or an endless pipe.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if the file is too large or is not text. The one-line message starts with the path.
    """
    with open(path, "rb") as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise ValueError(
            f"{path} is larger than the limit of {max_bytes // 1024} KiB for such a file: "
            "check that it is the right file"
        )
    encoding = encoding_of(content)
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        name = encoding.removesuffix("-sig").upper()
        raise ValueError(f"{path}:{line}: this line is not {name} text: save the file as UTF-8") from error
    if "\0" in text:
        raise ValueError(
            f"{path} has NUL characters, so it is binary or UTF-16 without a byte-order mark: save it as UTF-8 text"
        )
    return text.replace("\r\n", "\n").replace("\r", "\n")
