"""Breaks pushreduce's own lines between words, where a terminal would break them within words."""

from __future__ import annotations

import os
import re
import sys

_OWN_PREFIXES = ("pushreduce: ", "error: ", "warning: ", "note: ")
_TRACEBACK = "Traceback (most recent call last):"
_WORD = re.compile(r"(?:(?<=run: )|(?<=it with: )).+|(?:`[^`]*`|\S)+")
"""Matches a word. A command counts as one if it is in backticks, or follows "run: " or "it with: " to the end."""
_INDENT = "  "


def wrapped(text: str, prefixes: tuple[str, ...] = _OWN_PREFIXES) -> str:
    """Returns a text for the standard error, with the lines that begin with one of `prefixes` fitted to its width.

    The text stays as it is for a log or a pipe, and if it has a traceback. A command is never broken, so that it can be
    copied.
    """
    try:
        width = os.get_terminal_size(sys.stderr.fileno()).columns
    except OSError, ValueError, AttributeError:  # A script may have replaced the stream with any object.
        return text
    if not width or _TRACEBACK in text:  # A terminal whose size has not been set has no columns.
        return text
    return "\n".join(_filled(line, width) if line.startswith(prefixes) else line for line in text.split("\n"))


def _filled(line: str, width: int) -> str:
    """Returns a line as rows of at most `width` characters. A longer word gets a row of its own."""
    if len(line) <= width:
        return line
    first, *words = _WORD.findall(line)
    rows = [first]
    for word in words:
        if len(rows[-1]) + 1 + len(word) <= width:
            rows[-1] += f" {word}"
        else:
            rows.append(_INDENT + word)
    return "\n".join(rows)
