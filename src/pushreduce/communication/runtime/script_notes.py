"""Files beside the agent's socket, through which the agent and all processes of its script tell each other facts.

Unlike messages, they need no connection, so they also serve a script that fails before it trains.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

Kind = Literal["loaded", "saved", "compared", "trains", "error"]


class Note(NamedTuple):
    """One event in the script.

    It has loaded or saved the file with the absolute path `text`, its ranks have compared what they have loaded
    so far, it has completed its first step, or it has ended with the error `text`.
    """

    kind: Kind
    text: str = ""
    detail: str = ""
    """The digests of a loaded checkpoint's layout and weights, or the working directory at the time of an error."""


class ScriptNotes:
    """The notes of one start of the script on this host."""

    def __init__(self, socket_path: str) -> None:
        self._notes = Path(socket_path).with_name("notes")
        self._signal = Path(socket_path).with_name("signal")
        self._num_bytes_read = 0

    def clear(self) -> None:
        """Removes the notes of an earlier start."""
        self._notes.unlink(missing_ok=True)
        self._signal.unlink(missing_ok=True)

    def add(self, note: Note) -> None:
        """Adds a note. It only improves messages, so neither a full disk nor an ended agent is an error."""
        with suppress(OSError), self._notes.open("ab", buffering=0) as file:
            file.write(json.dumps(note).encode() + b"\n")

    def add_error(self, text: str) -> None:
        with suppress(OSError):  # The script may have deleted its working directory.
            self.add(Note("error", text, os.getcwd()))

    def read_new(self) -> Iterator[Note]:
        """Yields the notes that have been added since the last call."""
        with suppress(FileNotFoundError), self._notes.open("rb") as file:
            file.seek(self._num_bytes_read, os.SEEK_SET)
            for line in file:
                if not line.endswith(b"\n"):
                    return
                self._num_bytes_read += len(line)
                with suppress(ValueError):  # A full disk may have cut a line short.
                    yield Note(*json.loads(line))

    def mark_signal(self) -> None:
        with suppress(OSError):
            self._signal.touch()

    @property
    def has_signal(self) -> bool:
        """Whether some host of the job has received a signal, so that the ranks may end at different points."""
        return self._signal.exists()
