"""Ends the job if a process reads a file whose later version could not come from another host.

The kernel reports the reading, so compiled code and child processes count too. The report closes the gate, and no rank
of this host can therefore take what it has read into a further call.
"""

from __future__ import annotations

import os
from contextlib import suppress

from inotify_simple import Event, INotify, flags

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.file_gate import EDITED_CODE, stand_in_for

_MASK = flags.ACCESS | flags.CLOSE_NOWRITE | flags.MODIFY
"""A file that is only mapped into memory causes no notification before it is closed."""


class OutdatedError(UsageError):
    """An outdated file has been read. The message is a whole line."""


class OutdatedFiles:
    """The files of this host that must not be read.

    Args:
        inotify: The queue at which the ranks look before a call.
        gate_path: The ranks' socket.
    """

    def __init__(self, inotify: INotify, gate_path: str) -> None:
        self._inotify = inotify
        self._gate_path = gate_path
        self._watches: dict[str, int] = {}
        self._errors: dict[int, str] = {}

    def add(self, name: str, error: str) -> None:
        """Forbids the reading of a file, if there is one, until this host writes it itself."""
        if not (os.path.isfile(name) and os.access(name, os.R_OK)):
            return
        path = name
        if name.endswith(EDITED_CODE):
            # Only a rank knows whether it reads a module that it has not yet run.
            path = stand_in_for(name, self._gate_path)
            open(path, "w").close()
        self._watches[name] = watch = self._inotify.add_watch(path, _MASK)
        self._errors[watch] = error.encode(errors="replace").decode()

    def release(self, name: str) -> None:
        """Allows the reading of a file again."""
        if (watch := self._watches.pop(name, None)) is not None:
            with suppress(OSError):  # A deleted file loses its watch by itself.
                self._inotify.rm_watch(watch)

    def check(self, event: Event) -> None:
        """Raises OutdatedError if a notification is about the reading of one of the files."""
        error = self._errors.pop(event.wd, "")
        if error and event.mask & (flags.ACCESS | flags.CLOSE_NOWRITE):
            raise OutdatedError(error)
