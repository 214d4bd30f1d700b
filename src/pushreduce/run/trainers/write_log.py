"""The file in which a script's processes list what they write outside the working directory of `run --ssh`.

It lies in the job's folder and only grows, so it outlasts a killed agent. The helper of `--ssh` takes this module to
hosts without pushreduce, so it imports only the standard library.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

LOG_VARIABLE = "PUSHREDUCE_WRITE_LOG"
"""The variable with the log's path. Only the hosts that work in a copy of the directory have it."""
WORK_VARIABLE = "PUSHREDUCE_WORKING_DIRECTORY"
"""The variable with the real path of that copy, which a script may leave."""

Kind = Literal[
    "file",  # The script writes this file.
    "tree",  # It has moved a folder here, or has given this path to a program while nothing was there.
    "folder",  # It has asked for this folder, in which compiled code may write unseen.
    "argument",  # It has given this existing path to a program, which may read or write it.
    "disposable",  # Everything at and below this path is a cache or is temporary.
]


class Entry(NamedTuple):
    """One line of the log. It is added before the write, which may still fail."""

    kind: Kind
    path: str
    """The real, absolute path."""
    changed_ns: int = 0
    """The time of a file's last change before the write, or 0 if it is new."""


class WriteLog:
    """The log of one start of the command on one host."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._incomplete = path.with_suffix(".incomplete")

    def begin(self) -> None:
        """Creates the log, unless an agent is only started again, and removes those of earlier starts."""
        self.path.parent.mkdir(exist_ok=True)
        for other in self.path.parent.iterdir():
            if other not in (self.path, self._incomplete):
                other.unlink()
        self.path.touch()

    def add(self, entry: Entry) -> None:
        """Adds a line. If that fails, it marks the log as incomplete, because an error would end the script's save."""
        try:
            with self.path.open("ab") as file:
                # The line's end comes first, so that a line which a crash has cut short does not spoil the next.
                file.write(b"\n" + json.dumps(entry).encode())
        except OSError:
            # Unlike a new file, a new name needs no space. Another process may have been first.
            with suppress(FileNotFoundError):
                os.rename(self.path, self._incomplete)

    @property
    def is_complete(self) -> bool:
        return not self._incomplete.exists()

    def entries(self) -> list[Entry]:
        """Returns the entries in their order. A start by an earlier release has none."""
        entries = []
        for path in filter(Path.exists, (self._incomplete, self.path)):
            for line in path.read_bytes().splitlines():
                with suppress(ValueError):  # No write has followed a line that was cut short by a crash.
                    entries.append(Entry(*json.loads(line)))
        return entries
