"""Explains a job's error or result by a file that only some hosts have.

Each agent publishes the files that its script has used, and judges the other hosts' by its own disk.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

from pushreduce.communication.runtime import local_files
from pushreduce.communication.runtime.accounting import age_of_process
from pushreduce.communication.runtime.local_files import MAY_BE_A_FILE, NO_SHARED_DISK, SHARING_REMEDY
from pushreduce.communication.runtime.script_notes import Note, ScriptNotes
from pushreduce.run.agent.rendezvous import MAX_FILES, HostStatus, UsedFiles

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
        # What the job has saved before a restart is its own.
        self._began_at = time.time() - age_of_process()
        self.is_training = False
        """Whether the first step is over, before which the ranks may compare their checkpoints themselves."""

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
                case "trains":
                    self.is_training = True
                case "error":
                    self.error = note
        if notes:
            self._files = _unless_disk_hangs(self._look_up, self._files)
        return self._files

    def stale_checkpoint(self, other: UsedFiles) -> str:
        """Returns the name of a loaded checkpoint from before the user's command if another host's differs, or "".

        A file that the job writes may differ, because ranks can save their own, or load it at different times. So may
        one with other tensors, which is a shard.
        """
        for name, own in self._files.loaded.items():
            its = other.loaded.get(name, own)
            differs = own not in other.digests and own != its and own.split()[:1] == its.split()[:1]
            if differs and _unless_disk_hangs(partial(self._is_from_before, name), False):
                return name
        return ""

    def _is_from_before(self, name: str) -> bool:
        try:
            return os.stat(name).st_ctime < self._began_at  # A copy may keep an old `st_mtime`.
        except FileNotFoundError:
            return False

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
    for name, digest in other.files.loaded.items():
        if digest not in own.files.digests and not os.path.exists(name):
            return (
                f"{other_host} has loaded {name}, which {own_host} lacks, {NO_SHARED_DISK}. "
                f"If all ranks should load it, {SHARING_REMEDY}"
            )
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
