"""Finds where a finished job has saved its model, so that its last line can name the place."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from pushreduce.communication.runtime.job.config_files import WEIGHT_SUFFIXES
from pushreduce.settings.error_text import listed_up_to

_NUM_NAMED = 3
_MAX_FOLDERS = 500
_MAX_ENTRIES_OF_FOLDER = 500
"""These two keep a large data set from delaying the exit."""


def finished_line(arguments: Iterable[str], began_at: float, first_host: str = "") -> str:
    """Returns the line for a job that has finished, which began at this `time.time()`.

    It looks in the working directory, and in the folders that the script's arguments name. If it finds nothing, it
    points to `first_host`, because many scripts save only on rank 0.
    """
    named = [argument.rpartition("=")[2] for argument in arguments]
    files = list(_weights_in([*filter(os.path.isdir, named), os.curdir], began_at))
    if not files:
        return "the job has finished" + (f". Look for its result on {first_host}" if first_host else "")
    _, path = max(files)
    if folder := os.path.dirname(path):
        return f"the job has finished, and its newest weights are in {folder}"
    # The newest of several files may hold predictions or an optimizer's state.
    names = sorted({path for _, path in files if not os.path.dirname(path)})
    return f"the job has finished, and has saved {listed_up_to(_NUM_NAMED, names)}"


def _weights_in(folders: list[str], began_at: float) -> Iterator[tuple[float, str]]:
    """Yields the time and the path of each file of weights that is new, searching breadth first."""
    for folder in islice(folders, _MAX_FOLDERS):
        # A folder that is unreadable or has just been deleted holds no result that the user could open.
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in islice(entries, _MAX_ENTRIES_OF_FOLDER):
                if entry.name.startswith(".") or entry.name == "site-packages":
                    continue
                if entry.is_dir():
                    folders.append(entry.path)
                # A fetched file keeps the `st_mtime` of another host's clock.
                elif entry.name.endswith(WEIGHT_SUFFIXES) and entry.stat().st_ctime >= began_at:
                    yield entry.stat().st_mtime, os.path.normpath(entry.path)
