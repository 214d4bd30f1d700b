"""Knows the files that the script keeps open for writing, and finds what it has written through memory maps."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from pushreduce.communication.runtime.file_gate import Board
from pushreduce.run.sharing import openings
from pushreduce.run.sharing.record import Record, digest_of, facts_of
from pushreduce.run.sharing.scope import Scope

MAX_REREAD_BYTES = 1 << 22
"""The size up to which an open file is simply read again before a call."""
_SECONDS_BETWEEN_LOOKS = 5.0
_LONG_WAIT_SECONDS = 0.5
_PAUSE_FACTOR = 9
"""After a long wait for a map's copy, this many times as long passes before the next, unless the map is closed."""
_CLOCK_OF_FILES = 5
"""Linux's `CLOCK_REALTIME_COARSE`."""


@dataclass
class Held:
    """A file that the script has open for writing. It is replaced if that is closed and opened again."""

    rank_ids: set[int] = field(default_factory=set)
    modes: set[str] = field(default_factory=set)
    is_log: bool = False
    hashers: dict[tuple[bytes, bytes], Any] = field(default_factory=dict)
    """The state of the hash after a log's last version, by that version's digest and last bytes."""


class Writers:
    """The files that this host's ranks and their workers hold."""

    def __init__(self, scope: Scope, record: Record, board: Board, rank_ids: Sequence[int]) -> None:
        self._scope = scope
        self._record = record
        self._board = board
        self.rank_ids = rank_ids
        self.files: dict[str, Held] = {}
        self.mapped: set[str] = set()
        """The files that have been mapped since the last call. Writing to a map causes no notification."""
        self.closed: set[str] = set()
        """Those that may have been, because they were closed without a notification of a write or after a new map."""
        self._flushed: dict[str, int] = {}
        """The time that each large one of them had when it was last flushed."""
        self._has_shared_map = False
        self._postponed_until = 0.0

    @property
    def is_look_due(self) -> bool:
        return self._board.has_new_map or time.monotonic() > self._board.looked_at + _SECONDS_BETWEEN_LOOKS

    def look(self) -> None:
        """Asks the system for the script's files. The job's own output, which the ranks inherit, is not among them."""
        began_at = time.monotonic()
        of_agent = openings.of_processes([os.getpid()], openings.WRITING)
        earlier, self.files = self.files, {}
        for rank_id, name, mode in openings.of_script(self.rank_ids, openings.WRITING):
            if name not in of_agent and self._scope.includes(name):
                known = earlier.get(name, Held())
                held = self.files.setdefault(name, Held(is_log=known.is_log, hashers=known.hashers))
                held.rank_ids.add(rank_id)
                held.modes.add(mode)
        self.mapped.update(filter(self.is_mapped, self.files))
        self._board.looked_at = began_at

    def is_held_by(self, rank_id: int, name: str) -> bool:
        return name in self.files and rank_id in self.files[name].rank_ids

    def is_mapped(self, name: str) -> bool:
        return name in self.files and "rw-s" in self.files[name].modes

    def note_wait(self, seconds: float) -> None:
        """Takes the time for which a rank has waited for its files."""
        if self._has_shared_map and seconds > _LONG_WAIT_SECONDS:
            self._postponed_until = time.monotonic() + _PAUSE_FACTOR * seconds
        self._has_shared_map = False

    def is_postponed(self, name: str) -> bool:
        """Returns whether a large map is only declared outdated, because the script fills it batch by batch."""
        return name in self._flushed and self.is_mapped(name) and time.monotonic() < self._postponed_until

    def note_closing(self, name: str, *, is_written: bool) -> None:
        # In a container's overlay, the notification comes when the descriptor is closed, although the map stays.
        if self.is_mapped(name):
            self._board.looked_at = 0.0
        else:
            self.files.pop(name, None)
        if not is_written or self._board.has_new_map:
            self.closed.add(name)
        if not is_written and (entry := self._record.get(name)) and entry.is_open:
            self._record.put(replace(entry, is_open=False))

    def changed_through_maps(self, rank_id: int) -> Iterator[str]:
        """Yields the mapped files that have other content, apart from those that only another rank holds."""
        names = {
            each
            for each in self.mapped | self.closed
            if each not in self.files or self.is_held_by(rank_id, each)
        }
        self.closed -= names
        self.mapped -= {name for name in names if not self.is_mapped(name)}
        for name in names:
            with suppress(FileNotFoundError, IsADirectoryError, PermissionError):
                if self._has_other_content(name):
                    yield name

    def _has_other_content(self, name: str) -> bool:
        entry, facts = self._record.get(name), facts_of(name)
        if facts is None or not (entry or self._record.is_modified(name)):
            return False
        if facts.st_size > MAX_REREAD_BYTES:
            if self._flushed.get(name) == facts.st_mtime_ns:
                return False
            if self.is_postponed(name):
                return True
            # Linux renews a file's time only at the first write to a page that has been flushed.
            await_next_file_time()
            with open(name, "rb") as file:
                os.fdatasync(file.fileno())
            self._flushed[name] = facts.st_mtime_ns
            self._has_shared_map = self.is_mapped(name)
        self._record.lent.add(name)
        is_file = entry is not None and entry.kind == "file"
        return self._record.is_modified(name) or bool(entry and is_file and entry.digest != digest_of(name))


def await_next_file_time() -> None:
    """Waits the few milliseconds after which a written file gets a later time than any has now."""
    now_ns = time.time_ns()
    while time.clock_gettime_ns(_CLOCK_OF_FILES) <= now_ns <= time.time_ns():
        time.sleep(0.001)
