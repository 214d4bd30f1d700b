"""Ends the job if the script reads a file that is not as it would be on one disk.

A rank asks before its Python code opens such a file. The kernel reports the readings of compiled code and of other
programs, and that report closes the gate, so that no rank can take what it has read into a further call.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
from inotify_simple import Event, flags

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.file_gate import EDITED_CODE, Board, identity_of, stand_in_for
from pushreduce.run.sharing import openings
from pushreduce.run.sharing.notifications import Notifications
from pushreduce.run.sharing.record import Record

_READS = flags.ACCESS | flags.CLOSE_NOWRITE
"""A file that is only mapped into memory causes no notification before it is closed."""


class OutdatedError(UsageError):
    """An outdated file has been read. The message is a whole line."""


class Mark(NamedTuple):
    """Why a file must not be read."""

    line: str
    epoch: int
    """The reading counts once the ranks have made more calls than this."""
    is_for_all: bool
    """Whether any program's reading counts. Otherwise the user may look at the file, as at a log."""


class OutdatedFiles:
    """The files of this host that must not be read. Its methods raise OutdatedError if one is."""

    def __init__(self, notifications: Notifications, record: Record, board: Board, gate_path: str) -> None:
        self._notifications = notifications
        self._record = record
        self._board = board
        self._gate_path = gate_path
        self.marks: dict[str, Mark] = {}
        self._keys: dict[str, tuple[tuple[int, int], int | None]] = {}
        """The identity of each marked file, and the number of its watch."""
        self._names: dict[object, str] = {}
        """The name for each of those."""
        self._read: set[str] = set()
        """The files that an unknown program has just read."""
        self._looked_into: set[str] = set()

    def add(self, name: str, mark: Mark) -> None:
        """Forbids the reading of a file, if there is one."""
        self.release(name)
        if not os.path.isfile(name):
            return
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            identity = identity_of(name)
            is_watched = not name.endswith(EDITED_CODE) and name not in self._looked_into
            number = self._notifications.watch(name, _READS | flags.MODIFY) if is_watched else None
            Path(stand_in_for(identity, self._gate_path)).touch()
            self._board.has_outdated_files = True
            self.marks[name] = mark._replace(line=mark.line.encode(errors="replace").decode())
            self._keys[name] = identity, number
            self._names[identity] = self._names[number] = name

    def release(self, name: str) -> None:
        """Allows the reading of a file again."""
        if self.marks.pop(name, None):
            identity, number = self._keys.pop(name)
            if self._names.get(identity) == name:  # Otherwise the file has got a new name.
                Path(stand_in_for(identity, self._gate_path)).unlink()
                self._notifications.unwatch(number)
                del self._names[identity]

    def former_name_of(self, name: str) -> str:
        """Returns the other name under which a file has been marked, or ""."""
        with suppress(OSError):
            if self._names and (former := self._names.get(identity_of(name), "")) != name:
                return former
        return ""

    def is_outdated(self, name: str) -> bool:
        return name in self.marks and self._board.num_calls > self.marks[name].epoch

    def check(self, name: str) -> None:
        """Handles the script's reading of a file."""
        if self.is_outdated(name):
            raise OutdatedError(self.marks[name].line)

    def name_with(self, identity: tuple[int, int]) -> str:
        """Returns the name of a marked file that a rank is about to open under whichever name, or ""."""
        with suppress(OSError):  # The marked file may have been deleted with its folder.
            if identity_of(name := self._names.get(identity, "")) == identity:
                return name
        return ""

    def note(self, event: Event) -> None:
        """Takes any notification."""
        name = self._names.get(event.wd, "")
        if event.mask & flags.IGNORED:
            self._names.pop(event.wd, None)
        if name not in self.marks or self._keys[name][1] != event.wd:
            return
        if self.marks[name].is_for_all:
            (self.check if event.mask & _READS else self.release)(name)
        elif not event.mask & _READS:  # The new version decides.
            self._names.pop(event.wd, None)
        elif name not in self._record.lent and self.is_outdated(name):
            self._read.add(name)

    def look_for_readers(self, rank_ids: Sequence[int]) -> Iterator[str]:
        """Finds out who has caused the notifications, and yields a warning for each reader that has left no trace."""
        if not (names := self._read - self._looked_into):
            return
        self._looked_into |= names
        for _, name, _ in openings.of_script(rank_ids, openings.READING):
            if name in names:
                self.check(name)
        for name in sorted(names - openings.of_processes(psutil.pids(), openings.READING)):
            if name in self.marks:
                yield f"warning: a program on {self.marks[name].line}"
