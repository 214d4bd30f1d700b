"""Recognises pushreduce's own entries of a working directory, and its environments and caches.

The helper of `--ssh` takes this module to hosts without pushreduce, so it imports only the standard library.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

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


def remove(path: Path) -> None:
    """Removes a file or a whole folder, if it exists. It never follows a link."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()
