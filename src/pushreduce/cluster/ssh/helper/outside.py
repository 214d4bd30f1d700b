"""Finds the files that a job has written on a host outside its working directory."""

from __future__ import annotations

import glob
import itertools
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from pushreduce.cluster.directory.entries import is_inside
from pushreduce.cluster.ssh.helper.files import entries_below, stamp_of

_MAX_ENTRIES = 20_000
"""The most entries that are looked at below one path. A larger folder holds data, and could take minutes to list."""


def written_outside(work: Path, paths: Iterable[str], since_ns: int) -> list[str]:
    """Returns the files and folders outside `work` that have been written since a time of this host.

    It looks at `paths`, and at what the links in `work` lead to. Several files are named by their common folder.
    """
    links = [entry for entry in entries_below(work) if entry.is_symlink() and entry.is_dir()]
    named = [match for path in paths for match in _matches(work, path)]
    job_folder = Path(os.path.realpath(work.parent))
    found = set()
    for root in {Path(os.path.realpath(path)) for path in (*links, *named)}:
        if is_inside(root, work):
            continue
        written = list(_written_below(root, since_ns))
        if job_folder.is_relative_to(root):
            # The agents of all hosts that share this disk write beside their working directories.
            written = [path for path in written if not path.is_relative_to(job_folder.parent)]
        if written:
            found.add(Path(os.path.commonpath(written)))
    return sorted(str(path) for path in found if found.isdisjoint(path.parents))


def _matches(work: Path, path: str) -> list[Path]:
    """Returns the entries that a path may stand for. A script may add an ending, such as a step's number."""
    full = os.path.join(work, os.path.expanduser(os.path.expandvars(path)))
    if os.path.exists(full):
        return [Path(full)]
    is_at_top = len(Path(full).parts) <= 2
    return [] if is_at_top else [Path(match) for match in glob.glob(f"{glob.escape(full)}*")]


def _written_below(root: Path, since_ns: int) -> Iterator[Path]:
    for path in itertools.islice(itertools.chain([root], entries_below(root)), _MAX_ENTRIES):
        with suppress(OSError):  # The job cannot have written what it cannot see.
            stamp = stamp_of(path)
            if stamp and stamp.changed_ns >= since_ns and "__pycache__" not in path.parts:
                yield path
