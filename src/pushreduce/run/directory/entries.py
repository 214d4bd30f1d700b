"""Recognises pushreduce's own entries of a working directory, and its environments and caches.

The helper of `--ssh` takes this module to hosts without pushreduce, so it imports only the standard library.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

OWN_FOLDER = ".pushreduce"
PARTIAL_PREFIX = ".pushreduce-partial-"
"""The start of the name of a file that is still being written."""
MARKS_OF_ENVIRONMENTS = ("pyvenv.cfg", "conda-meta")
MARK_OF_CACHES = "CACHEDIR.TAG"
MARK_OF_OUTSIDE_RESULTS = ".pushreduce-fetched"
"""The file in a folder with what `--ssh` has fetched from outside a host's working directory."""
_MARKS = (*MARKS_OF_ENVIRONMENTS, MARK_OF_CACHES, MARK_OF_OUTSIDE_RESULTS)


def is_environment_or_cache(folder: Path) -> bool:
    """Returns whether a mark keeps a folder from travelling. A host's fetched outside files count as a cache."""
    return any(os.path.exists(folder / mark) for mark in _MARKS)


def is_inside(path: Path, root: Path) -> bool:
    """Returns whether a path is still below `root`, or is `root` itself, after all links have been followed."""
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(root))


def is_within(name: str, folder: str) -> bool:
    """Returns whether a name is that of a folder, or of an entry below it."""
    return not folder or name == folder or name.startswith(f"{folder}/")


def folders_of(*names: str) -> Iterator[str]:
    """Yields the folders above each name, from the nearest."""
    for name in names:
        while name := name.rpartition("/")[0]:
            yield name


@contextmanager
def replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yields a new file that replaces `path` when the block ends, so that a reader never sees a part of it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{PARTIAL_PREFIX}{os.getpid()}")
    try:
        with partial.open("wb") as file:
            yield file
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def link_to(target: Path, path: Path) -> None:
    """Replaces whatever is at `path` with a relative link."""
    remove(path)
    path.symlink_to(os.path.relpath(target, path.parent))


def remove(path: Path) -> None:
    """Removes a file or a whole folder, if it exists. It never follows a link."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()
