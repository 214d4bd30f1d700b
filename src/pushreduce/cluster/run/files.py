"""Explains a job's error or result by a file that only some hosts have.

Each agent publishes the files that its script has used, and judges the other hosts' by its own disk.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Mapping

from pushreduce.cluster.run.rendezvous import MAX_FILES, HostStatus, UsedFiles
from pushreduce.communication.runtime import local_files
from pushreduce.communication.runtime.local_files import MAY_BE_A_FILE, NO_SHARED_DISK, SHARING_REMEDY
from pushreduce.communication.runtime.script_notes import Note, ScriptNotes

_SECONDS_FOR_DISK = 2.0


class ScriptFiles:
    """Collects the latest files that the script has loaded or saved, and those that its last error names."""

    def __init__(self, notes: ScriptNotes) -> None:
        self._notes = notes
        self._loaded: deque[Note] = deque(maxlen=16)
        self._saved: deque[Note] = deque(maxlen=16)
        self.error = Note("error")
        """The last exception that has ended one of the script's processes."""
        self._files = UsedFiles()

    def current(self) -> UsedFiles:
        """Reads the script's new notes, and returns the files."""
        notes = list(self._notes.read_new())
        for note in notes:
            match note.kind:
                case "loaded":
                    self._loaded.append(note)
                case "saved":
                    self._saved.append(note)
                case "compared":
                    self._loaded.clear()
                case "error":
                    self.error = note
        if notes:
            self._files = _unless_disk_hangs(self._look_up, self._files)
        return self._files

    def _look_up(self) -> UsedFiles:
        """Returns the files, without those that the script has deleted since."""
        saved = [note.text for note in reversed(self._saved)]
        return UsedFiles(
            loaded=local_files.still_there({note.text: note.detail for note in self._loaded}),
            digests=tuple(note.detail for note in self._loaded),
            saved=tuple(map(local_files.portable_name, filter(os.path.exists, saved))),
            missing=tuple(local_files.missing_in(self.error.text, self.error.detail)[:MAX_FILES]),
        )


def explanation(own: HostStatus, own_host: str, others: Mapping[str, HostStatus]) -> str:
    """Returns a line about a file that only this host or only another has, or "". The script must have ended."""
    lines = (_explanation(own, own_host, other, other_host) for other_host, other in others.items())
    return _unless_disk_hangs(lambda: next(filter(None, lines), ""), "")


def _explanation(own: HostStatus, own_host: str, other: HostStatus, other_host: str) -> str:
    errors = own.error + other.error
    if NO_SHARED_DISK in errors:
        return ""
    if other.phase == "failed" and (name := next(filter(os.path.exists, other.files.missing), "")):
        return (
            f"the error on {other_host} names {name}, which {own_host} has and {other_host} lacks, "
            f"{NO_SHARED_DISK}: {SHARING_REMEDY}"
        )
    if not {*other.files.loaded, *other.files.saved}.isdisjoint(own.files.missing):
        return ""  # The other host gives the line above.
    only_there = {
        name: digest for name, digest in other.files.loaded.items() if digest not in own.files.digests
    }
    if line := local_files.differing_checkpoint(own.files.loaded, own_host, only_there, other_host):
        return line
    if other.reports and MAY_BE_A_FILE in errors:
        for name in other.files.saved:
            if not os.path.exists(name):
                return (
                    f"{other_host} has saved {name}, which {own_host} lacks, {NO_SHARED_DISK}. If the script looks "
                    "for such files, put them in a folder that the hosts share"
                )
    return ""


def _unless_disk_hangs[T](look_up: Callable[[], T], default: T) -> T:
    """Returns the result of `look_up`, or the default if it hangs, as on a folder that a lost host has shared."""
    results = [default]
    thread = threading.Thread(target=lambda: results.append(look_up()), daemon=True)
    thread.start()
    thread.join(_SECONDS_FOR_DISK)
    return results[-1]
