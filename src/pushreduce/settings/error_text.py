"""Formats an error for the user as one line, whatever raised it and whatever the file names contain."""

from __future__ import annotations

from collections.abc import Iterable


def in_one_line(error: ValueError | OSError) -> str:
    """Returns the error's message. For an error of the system, it returns the file, the reason and a remedy."""
    message = str(error)
    if isinstance(error, OSError) and error.strerror:
        where = f"{error.filename}: " if error.filename else ""
        message = f"{where}{error.strerror}; correct that and try again"
    return without_breaks(message)


def without_breaks(message: str) -> str:
    """Returns `message` with its line breaks escaped, because names of files and settings may contain some."""
    return message.replace("\r", "\\r").replace("\n", "\\n")


def listed(words: Iterable[str], conjunction: str) -> str:
    """Returns one or more words as a list in a sentence, such as "a, b or c"."""
    *first, last = words
    return f"{', '.join(first)} {conjunction} {last}" if first else last
