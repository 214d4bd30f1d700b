"""Decides where a file that a host has named may be written here. A rented host is not trusted with this machine."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from pathlib import Path, PurePosixPath

from pushreduce.cluster.directory.entries import MARKS_OF_ENVIRONMENTS
from pushreduce.cluster.directory.ignore_file import IGNORE_FILE, is_left_out_by_default

_PARTS_OF_ENVIRONMENTS = (*MARKS_OF_ENVIRONMENTS, "bin", "lib", "lib64", "etc")
_FOLDERS_OF_PACKAGES = {"site-packages", "dist-packages"}
_OF_CODE = (".py", ".sh", ".ipynb", "Makefile")
_MAX_NAME_BYTES = 255
_MAX_STEM_BYTES = 180
"""A longer name is shortened before it gets a host's ending."""


def may_be_result(name: str) -> bool:
    """Returns whether a path that a host has named may be fetched at all.

    The ignore file has no say, because users list their output folders in it to spare the upload. It is no result
    itself, because it decides what the next start sends.
    """
    path = PurePosixPath(name)
    if str(path) != name or path.is_absolute() or not path.parts or ".." in path.parts or "\0" in name:
        return False
    try:
        if any(len(os.fsencode(part)) > _MAX_NAME_BYTES for part in path.parts):
            return False
    except UnicodeEncodeError:
        return False
    return path.name.lower() != IGNORE_FILE and not _is_protected(Path(name))


def would_change_code(name: str) -> bool:
    """Returns whether a file of this name would change what the user runs. Call it before the file's folders exist."""
    return name.endswith(_OF_CODE) and os.path.lexists(name)


def blocking_folder(name: str, may_follow: Callable[[Path], bool] = lambda _: False) -> Path | None:
    """Returns the first folder of a result's path that must not be entered here, or None.

    That is a file, or a link which `may_follow` does not accept.
    """
    for folder in reversed(Path(name).parents[:-1]):
        if os.path.islink(folder):
            if not (os.path.isdir(folder) and may_follow(folder)):
                return folder
        elif os.path.lexists(folder) and not os.path.isdir(folder):
            return folder
    return None


def free_name_beside(path: Path, label: str) -> Path:
    endings = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    stem = path.name if len(os.fsencode(path.name)) <= _MAX_STEM_BYTES else path.name[: _MAX_STEM_BYTES // 4]
    names = (path.with_name(f"{stem}.from-{label}{ending}") for ending in endings)
    return next(name for name in names if not os.path.lexists(name))


def _is_protected(path: Path) -> bool:
    """Returns whether a path or the place that it leads to belongs to a tool, to credentials or to an environment."""
    resolved = Path(os.path.realpath(path.parent), path.name)
    names = (str(path).lower(), os.path.relpath(resolved).lower())
    if any(is_left_out_by_default(name) or _FOLDERS_OF_PACKAGES & set(name.split("/")) for name in names):
        return True
    for folder in resolved.parents:
        if any(os.path.exists(folder / mark) for mark in MARKS_OF_ENVIRONMENTS):
            # The working directory may itself be an environment, or lie in one.
            top = resolved.relative_to(folder).parts[0].lower()
            if top in _PARTS_OF_ENVIRONMENTS or not Path.cwd().is_relative_to(folder):
                return True
    return False
