"""Decides where a file that a host has named may be written here. A rented host is not trusted with this machine."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from pathlib import Path

from pushreduce.run.directory.entries import MARK_OF_OUTSIDE_RESULTS, MARKS_OF_ENVIRONMENTS
from pushreduce.run.directory.ignore_file import IGNORE_FILE, is_left_out_by_default
from pushreduce.run.directory.user_code import FOLDERS_OF_PACKAGES, IMPORTABLE, would_be_imported

_PARTS_OF_ENVIRONMENTS = (*MARKS_OF_ENVIRONMENTS, "bin", "lib", "lib64", "etc")
_OF_CODE = (*IMPORTABLE, ".sh", ".ipynb", "makefile")
_OF_CHECKPOINT_LINKS = ("latest", "last", "best", "final", "current", "checkpoint")
_MAX_NAME_BYTES = 255
_MAX_STEM_BYTES = 180
"""A longer name is shortened before it gets a host's ending."""
_TEXT_OF_MARK = (
    "pushreduce has fetched these files from a host. While this file is here, no host gets them.\n"
)
_admitted: set[str] = set()
"""The absolute paths of the new modules that `would_change_code` has let pass in this process."""


def may_be_result(name: str) -> bool:
    """Returns whether a path that a host has named may be fetched at all.

    The ignore file has no say, because users list their output folders in it to spare the upload. It is no result
    itself, because it decides what the next start sends.
    """
    return all(map(may_be_part, name.split("/"))) and not _is_protected(Path(name))


def may_be_part(part: str) -> bool:
    """Returns whether a result's path may have this part, whichever folder it is in."""
    try:
        is_plain = (
            part not in ("", os.curdir, os.pardir)
            and "\0" not in part
            and len(os.fsencode(part)) <= _MAX_NAME_BYTES
        )
    except UnicodeEncodeError:
        return False
    return is_plain and part.lower() != IGNORE_FILE and not is_left_out_by_default(part.lower())


def has_name_of_code(name: str) -> bool:
    return name.lower().endswith(_OF_CODE)


def would_link_code(name: str, has_come_from_host: Callable[[str], bool]) -> bool:
    """Returns whether the user's scripts could import a link of this name, whose target may become a package later."""
    last_part = os.path.basename(name)
    is_like_module = last_part.isidentifier() and not last_part.startswith(_OF_CHECKPOINT_LINKS)
    return is_like_module and would_change_code(f"{name}/__init__.py", has_come_from_host)


def would_change_code(name: str, has_come_from_host: Callable[[str], bool] = lambda _: False) -> bool:
    """Returns whether a host's file of this name would replace the user's code, or be imported by it.

    Call it before the file is written. Its folders may exist. A module that it has let pass does not count as the
    user's code afterwards, so a saved model's files may arrive one by one, and more than once.

    Args:
        has_come_from_host: Recognises the results of earlier jobs, which are not the user's code either.
    """

    def is_result(path: Path) -> bool:
        return os.path.abspath(path) in _admitted or has_come_from_host(str(path))

    if has_name_of_code(name) and os.path.lexists(name):
        return not is_result(Path(name))
    if would_be_imported(Path(name), is_result):
        return True
    if name.lower().endswith(IMPORTABLE):
        _admitted.add(os.path.abspath(name))
    return False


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


def folder_of_host(label: str) -> Path:
    """Returns the folder for those of a host's files that have no place in the working directory. It creates it."""
    folder = Path(f"from-{label}")
    while folder.is_symlink() or (folder.exists() and not (folder / MARK_OF_OUTSIDE_RESULTS).exists()):
        folder = Path(f"{folder}_")  # The user has an entry with that name.
    if not folder.exists():
        folder.mkdir()
        (folder / MARK_OF_OUTSIDE_RESULTS).write_text(_TEXT_OF_MARK)
    return folder


def _is_protected(path: Path) -> bool:
    """Returns whether a path or the place that it leads to belongs to a tool, to credentials or to an environment."""
    resolved = Path(os.path.realpath(path.parent), path.name)
    names = (str(path).lower(), os.path.relpath(resolved).lower())
    if any(is_left_out_by_default(name) or FOLDERS_OF_PACKAGES & set(name.split("/")) for name in names):
        return True
    for folder in resolved.parents:
        if any(os.path.exists(folder / mark) for mark in MARKS_OF_ENVIRONMENTS):
            # The working directory may itself be an environment, or lie in one.
            top = resolved.relative_to(folder).parts[0].lower()
            if top in _PARTS_OF_ENVIRONMENTS or not Path.cwd().is_relative_to(folder):
                return True
    return False
