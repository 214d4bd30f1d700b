"""Finds the lines of ignore files that match nothing, although they plainly mean an entry that exists.

git lets such a line pass. Here, the files that it was meant to keep would leave the machine.
"""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.ignore_file import IGNORE_FILE, IgnoreFile, Line, escaped, split_name

_MAX_ENTRIES = 500_000
"""The check looks no further, so that a large data set does not delay a start. `--ssh` copies far fewer files."""
_MISNAMED = re.compile(r"\.?pushreduce[._-]?ignore(\.txt)?", re.IGNORECASE)
_QUOTES = "\"'`\u2018\u2019\u201c\u201d\u201e"


def check_ignore_files(ignore_file: IgnoreFile) -> None:
    """Raises UsageError for a mistaken line or a misnamed ignore file. It walks the folders that are not left out."""
    is_left_out = dict(islice(ignore_file.walk(), _MAX_ENTRIES))
    for name in is_left_out:
        folder, last_name = split_name(name)
        if last_name == IGNORE_FILE:
            _check_lines(ignore_file, folder, is_left_out)
        elif _MISNAMED.fullmatch(last_name) and not is_left_out[name]:
            raise UsageError(f"{name} has no effect under that name: move its lines to {folder}{IGNORE_FILE}")


def _check_lines(ignore_file: IgnoreFile, folder: str, is_left_out: Mapping[str, bool]) -> None:
    names = [name.removeprefix(folder) for name in is_left_out if name.startswith(folder) and name != folder]
    spellings = {name: _folded(name) for name in names}
    for line in ignore_file.lines_in(folder):
        if any(map(line.matches, names)):
            continue
        for reading in _readings(line.text.removeprefix("!"), folder):
            for name in (name for name, spelling in spellings.items() if reading.matches(spelling)):
                entry = folder + name
                # The mistake does no harm if another line already has its effect.
                if ignore_file.is_wanted(entry) if line.is_exception else is_left_out[entry]:
                    continue
                sign = "!" if line.is_exception else ""
                raise UsageError(
                    f"{folder}{IGNORE_FILE}:{line.number}: the line {line.text!r} matches nothing, but seems to "
                    f"mean {entry}: put {sign}{escaped(name)} alone on a line in its place, or delete it"
                )


def _folded(text: str) -> str:
    """Returns a text without the differences that are hard to see: case, composed accents and invisible marks."""
    if text.isascii():
        return text.lower()
    visible = (each for each in unicodedata.normalize("NFKC", text) if unicodedata.category(each) != "Cf")
    return "".join(visible).lower()


def _readings(text: str, folder: str) -> list[Line]:
    """Returns the patterns that the writer of a line may have meant, for names that `_folded` has changed."""
    text = re.split(r"\s(?:#|//)|(?<=/)#", text)[0]
    quoted = re.findall(rf"[{_QUOTES}]([^{_QUOTES}]+)[{_QUOTES}]", text)
    patterns = []
    words = [text, *quoted, *re.split(r"(?<!\\)[\s,;]+", text)]
    if braces := re.fullmatch(r"(.*)\{(.*)\}(.*)", text):  # A shell would expand `*.{csv,txt}`.
        words += [braces[1] + choice.strip() + braces[3] for choice in braces[2].split(",")]
    for word in words:
        path = word.strip().strip(_QUOTES).replace("\\ ", " ").replace("\\", "/")
        if re.search(r"\w", path):  # A bullet names nothing.
            for place in _places(path, folder):
                pattern = _folded(place) + ("/" if path.endswith("/") else "")
                patterns += [
                    pattern,
                    escaped(pattern),
                ]  # The brackets of `[2024] scans` are part of the name.
    readings = []
    for pattern in dict.fromkeys(patterns):
        with suppress(ValueError, re.PatternError):  # What is no valid pattern is not meant as one.
            readings.append(Line(pattern))
    return readings


def _places(path: str, folder: str) -> Iterator[str]:
    """Yields a path as it is, and as a path from `folder` if it may start elsewhere."""
    yield re.sub("/+", "/", path).rstrip("/")
    if "/" not in path.rstrip("/"):
        return
    top = Path(folder).resolve()
    for start in (folder, os.curdir, os.pardir):
        whole = Path(start, os.path.expanduser(os.path.expandvars(path)))
        # The last link is not followed, because the line means the link itself.
        whole = Path(os.path.realpath(whole.parent), whole.name)
        if top in whole.parents:
            yield f"/{whole.relative_to(top)}"
