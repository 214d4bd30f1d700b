"""Finds the paths outside the working directory in a command, in its configuration files and in the code."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from pushreduce.run.agent.options import files_in
from pushreduce.run.directory.entries import is_inside
from pushreduce.settings.error_text import listed_up_to
from pushreduce.settings.text_file import encoding_of

_NUM_NAMED = 5
_START = r"(?:~|\$HOME|\.\.)?/"
_IN_WORD = re.compile(rf"(?:^|=)({_START}.+)")
_IN_TEXT = re.compile(rf"""(?:^|[\s=,\["'])({_START}[^\s"',;\])\0]+)""")
_FROM_FIELD = re.compile(r"/[^/]*[{$%*].*")
_COMMENT = re.compile(r"(?:^|\s)#.*")
_OF_SYSTEM = re.compile(
    r"/(dev(?!/shm/)|proc|sys|etc|s?bin|usr(?!/src/)|lib|run(?!/media/|/user/))(/|$)|/tmp/?$|/+$"
)


def in_command(words: Sequence[str]) -> tuple[str, ...]:
    """Returns each such path once, without those of the system."""
    paths = [found[1] for word in words if (found := _IN_WORD.search(word))]
    paths += _in_files(files_in(words))
    return tuple(dict.fromkeys(path for path in paths if not _OF_SYSTEM.match(path)))


def in_code(names: Iterable[str]) -> tuple[str, ...]:
    """Returns the paths in the scripts among some files. For a template, that is the folder before its first field."""
    found = _in_files(Path(name) for name in names if name.endswith((".py", ".sh")))
    paths = (_FROM_FIELD.sub("", path) for path in found)
    # A single part is usually the end of another path, as in `root + "/data"`.
    return tuple(
        dict.fromkeys(path for path in paths if "/" in path.strip("/") and not _OF_SYSTEM.match(path))
    )


def _in_files(files: Iterable[Path]) -> Iterator[str]:
    for content in map(Path.read_bytes, files):
        yield from _IN_TEXT.findall(_COMMENT.sub("", content.decode(encoding_of(content), errors="replace")))


def warning(words: Sequence[str]) -> str:
    """Returns the warning about those of the paths that seem to mean this machine's disk, or ""."""
    paths = list(filter(_is_of_this_machine, in_command(words)))
    if not paths:
        return ""
    return (
        f"warning: the job names {listed_up_to(_NUM_NAMED, paths)}. On the other hosts, such a path is outside the "
        "working directory, so it is not copied, and results in it come to from-HOST/. Unless you mean their own "
        "disks, use relative paths"
    )


def _is_of_this_machine(name: str) -> bool:
    path = os.path.expanduser(os.path.expandvars(name))
    return os.path.exists(path) or is_inside(Path(path), Path.cwd())
