"""Deals with the checkpoints whose copy was interrupted in an earlier start, once the hosts have all that is left.

A script would take such a folder for its latest checkpoint, and fail to load it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from pushreduce.run.directory import places
from pushreduce.run.directory.entries import is_within
from pushreduce.run.sharing.disk import Disk
from pushreduce.run.sharing.record import Entry, Record, facts_of
from pushreduce.run.sharing.watcher import Watcher
from pushreduce.settings.error_text import listed_up_to

_NUM_NAMED = 3


def close_gaps(label: str, record: Record, disk: Disk, watcher: Watcher) -> Iterator[str]:
    """Sets aside the checkpoints that are or may be incomplete, and yields the lines for the user.

    One that only may be incomplete stays if there is no other to resume from.
    """
    missing = [entry for entry in record if entry.kind == "awaited" and facts_of(entry.name) is None]
    doubtful = [entry.name for entry in record if entry.kind == "saving"]
    incomplete = {os.fsdecode(entry.checkpoint) for entry in missing if _is_new_parent(entry, record)}
    for folder in sorted(incomplete.union(doubtful)):
        if not os.path.isdir(folder) or _has_later_files(folder, record):
            continue
        cause = f"the last start ended while {folder}/ was being copied, so it may be incomplete"
        if folder in incomplete or _has_sibling(Path(folder)):
            disk.set_aside(folder)
            watcher.cleared.add(folder)
            yield f"{cause}. {label} has moved it to {disk.aside_folder}/"
        else:
            yield f"{cause}. If the script cannot load it, delete it on all hosts"
    disk.newly_aside.clear()
    if names := [entry.name for entry in missing if Path(entry.name).parent.is_dir()]:
        yield f"{label} lacks {listed_up_to(_NUM_NAMED, names)}, because a host was lost during the copy"
    for entry in missing:
        record.put(Entry(entry.path, "deleted"))
    for folder in doubtful:
        record.put(Entry(os.fsencode(folder), "saved"))


def _is_new_parent(entry: Entry, record: Record) -> bool:
    """Returns whether the checkpoint that another host has named for a file is a folder that the job has made here."""
    folder = os.fsdecode(entry.checkpoint)
    is_plain = places.may_be_result(folder) and places.blocking_folder(entry.name) is None
    return is_plain and is_within(entry.name, folder) and record.get(folder) is not None


def _has_later_files(folder: str, record: Record) -> bool:
    """Returns whether the script has gone on to save into a folder, which then holds more than one checkpoint."""
    files = (entry for entry in record if entry.kind == "file" and is_within(entry.name, folder))
    return any(
        not entry.checkpoint or not is_within(folder, os.fsdecode(entry.checkpoint)) for entry in files
    )


def _has_sibling(folder: Path) -> bool:
    """Returns whether there is another folder whose name differs only in its numbers."""
    words = re.split(r"\d+", folder.name)
    others = (other for other in folder.parent.iterdir() if other != folder and other.is_dir())
    return any(re.split(r"\d+", other.name) == words for other in others)
