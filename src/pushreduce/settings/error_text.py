"""What is told to who can put something right: one line, whatever has raised the error and however files are called."""

from __future__ import annotations


def in_one_line(error: ValueError | OSError) -> str:
    """The error's own words, or the file and what the system says of it, with the remedy."""
    message = str(error)
    if isinstance(error, OSError) and error.strerror:
        where = f"{error.filename}: " if error.filename else ""
        message = f"{where}{error.strerror}; put that right and start again"
    return without_breaks(message)


def without_breaks(message: str) -> str:
    """`message` with its line breaks written out: names of files and of settings may have some."""
    return message.replace("\r", "\\r").replace("\n", "\\n")
