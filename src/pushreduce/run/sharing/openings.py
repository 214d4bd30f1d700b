"""Finds out which processes have the files of the working directory open, or mapped into their memory."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil

WRITING = frozenset({"w", "a", "r+", "a+", "rw-s"})
"""Like the next two, it has the modes of Python's `open`, and the permissions that Linux shows for a memory map."""
READING = frozenset({"r", "r+", "a+", "r--s", "rw-s", "r--p", "rw-p"})
SEEING_CHANGES = WRITING | {"r", "r--s"}


def of_script(rank_ids: Iterable[int], modes: frozenset[str]) -> Iterator[tuple[int, str, str]]:
    """Yields the process ID of a rank, a name and a mode for each opening by that rank or by one of its workers."""
    for rank_id in rank_ids:
        with suppress(psutil.NoSuchProcess):
            for process in (rank := psutil.Process(rank_id)), *rank.children(recursive=True):
                openings = *_descriptors_of(process.pid), *_maps_of(process.pid)
                yield from ((rank_id, name, mode) for name, mode in openings if mode in modes)


def of_processes(process_ids: Iterable[int], modes: frozenset[str]) -> set[str]:
    """Returns the files for which any of these processes has a descriptor."""
    return {name for each in process_ids for name, mode in _descriptors_of(each) if mode in modes}


def _descriptors_of(process_id: int) -> Iterator[tuple[str, str]]:
    with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
        yield from _inside((file.path, file.mode) for file in psutil.Process(process_id).open_files())


def _maps_of(process_id: int) -> Iterator[tuple[str, str]]:
    # psutil's `memory_maps` makes the kernel count every page, which takes long for a large model.
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        lines = os.fsdecode(Path(f"/proc/{process_id}/maps").read_bytes()).split("\n")
        columns = (line.split(maxsplit=5) for line in lines)
        yield from _inside((each[5], each[1]) for each in columns if each[5:])


def _inside(openings: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    prefix = os.path.join(os.getcwd(), "")
    return ((path.removeprefix(prefix), mode) for path, mode in openings if path.startswith(prefix))
