"""Follows the kernel's notifications about the working directory, and knows which changed files are still open."""

from __future__ import annotations

import errno
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import psutil
from inotify_simple import INotify, flags

from pushreduce.cluster.directory.entries import PARTIAL_PREFIX, folders_of, is_within
from pushreduce.cluster.directory.ignore_file import IGNORE_FILE
from pushreduce.cluster.sharing.outdated import OutdatedFiles
from pushreduce.cluster.sharing.record import Record, facts_of
from pushreduce.cluster.sharing.scope import Scope
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.file_gate import Board

_ARRIVES = flags.CREATE | flags.MOVED_TO
_LEAVES = flags.DELETE | flags.MOVED_FROM
_MASK = (
    _ARRIVES
    | _LEAVES
    | flags.MODIFY
    | flags.CLOSE_WRITE
    | flags.ONLYDIR
    | flags.DONT_FOLLOW
    | flags.EXCL_UNLINK
)
_SECONDS_BETWEEN_READS = 0.005
"""The time in which the kernel merges the notifications of a file that is being written."""
_POLL_MILLISECONDS = 100


class _Leaving(NamedTuple):
    """The first half of a renaming."""

    cookie: int = 0
    name: str = ""
    former: str = ""
    """The name under which the other hosts have the content, if they do."""
    is_open: bool = False


class Watcher:
    """Collects the names that have changed. Apart from its own reader, one thread must use it.

    It leaves out what an agent puts in place or removes, which passes through a name with `PARTIAL_PREFIX`.

    Args:
        on_news: Is called when there are notifications for `update`.

    Raises:
        UsageError: If the directory has more folders or changes than the kernel follows.
    """

    def __init__(
        self, scope: Scope, record: Record, board: Board, gate_path: str, on_news: Callable[[], object]
    ) -> None:
        self._scope = scope
        self._record = record
        self._board = board
        self._on_news = on_news
        self._inotify = INotify()
        self.outdated = OutdatedFiles(self._inotify, gate_path)
        self._began_ns = time.time_ns()
        self._folders: dict[int, str] = {}
        """The name of each watched folder, by the kernel's number for the watch."""
        self._events: deque[tuple[Any, int]] = deque()
        """The notifications that `update` has yet to take in, each with the board's `num_passes` at its time."""
        self._born: dict[str, int] = {}
        """That number for each entry that has appeared since the start. For a file, each writing renews it."""
        self._num_passes = 0
        self._lock = threading.Lock()
        self.changed: dict[str, str] = {}
        """The closed names that have changed, each with its former name if it has only been renamed."""
        self.cleared: set[str] = set()
        """The folders that have gone."""
        self.open: set[str] = set()
        """The files that are being written."""
        self._unsure: dict[str, str] = {}
        """Those of them that may never be closed, such as a new hard link, with their former names."""
        self._leaving = _Leaving()
        self.mounts: list[str] = []
        """The folders below the directory at which another file system begins."""
        self._watch("", is_new=False)
        self._is_closed = False
        self._reader = threading.Thread(target=self._read_until_closed, name="notifications", daemon=True)
        self._reader.start()

    def fileno(self) -> int:
        return int(self._inotify.fileno())

    def set_flag(self, *, has_other_changes: bool) -> None:
        """Lets the ranks pass without asking, unless the caller or this watcher has changes."""
        with self._lock:
            self._board.has_changes = has_other_changes or any(
                (self._events, self.changed, self.cleared, self._unsure)
            )

    def close(self) -> None:
        self._is_closed = True
        self._reader.join()
        self._inotify.close()

    def _read_until_closed(self) -> None:
        """Keeps the kernel's queue short while the other thread works on the disk."""
        poller = select.poll()
        poller.register(self.fileno(), select.POLLIN)
        while not self._is_closed:
            if poller.poll(_POLL_MILLISECONDS):
                self._read()
                self._on_news()
                time.sleep(_SECONDS_BETWEEN_READS)

    def _read(self) -> None:
        with self._lock:
            had_changes = self._board.has_changes
            self._board.has_changes = True  # A rank that finds the queue empty must find the flag.
            events = self._inotify.read(timeout=0)
            self._events.extend((event, self._board.num_passes) for event in events)
            self._board.has_changes = had_changes or bool(events)

    def update(self) -> None:
        """Takes in all notifications up to this moment."""
        self._read()
        events = [self._events.popleft() for _ in range(len(self._events))]
        of_agents = {event.cookie for event, _ in events if event.name.startswith(PARTIAL_PREFIX)} - {0}
        if self._leaving.name.rpartition("/")[2].startswith(PARTIAL_PREFIX):
            of_agents.add(self._leaving.cookie)
        for event, self._num_passes in events:
            if event.mask & flags.Q_OVERFLOW:
                raise UsageError(
                    f"the script changes more files at once than Linux reports: list their folder in {IGNORE_FILE}, "
                    "or raise fs.inotify.max_queued_events with sysctl"
                )
            self.outdated.check(event)
            if event.mask & flags.IGNORED:
                self._folders.pop(event.wd, None)
            elif (folder := self._folders.get(event.wd)) is not None and event.name:
                name = os.path.join(folder, event.name)
                if event.mask & flags.MOVED_FROM:
                    is_renamed_only = name not in self.changed and name not in self.open
                    former = name if is_renamed_only else self.changed.get(name, "")
                    self._leaving = _Leaving(event.cookie, name, former, name in self.open)
                if event.name.startswith(PARTIAL_PREFIX):
                    continue
                if event.mask & _ARRIVES:
                    self._born[name] = self._num_passes
                elif event.mask & _LEAVES:
                    self._born.pop(name, None)
                if event.mask & flags.ISDIR:
                    self._note_folder(name, event, is_by_agent=event.cookie in of_agents)
                elif event.cookie not in of_agents:
                    self._note_file(name, event)

    def _note_file(self, name: str, event: Any) -> None:
        is_renamed = bool(event.mask & flags.MOVED_TO) and self._leaving.cookie == event.cookie
        if event.mask & (flags.CREATE | flags.MODIFY) or (is_renamed and self._leaving.is_open):
            if name not in self.open or event.mask & _ARRIVES:
                self._note_unsure(name, "")
        elif not event.mask & flags.CLOSE_WRITE or name in self.open or self._is_modified(name):
            self.open.discard(name)
            self._unsure.pop(name, None)
            self.changed[name] = self._leaving.former if is_renamed else ""

    def _is_modified(self, name: str) -> bool:
        """Returns whether a closed file may have been written through a memory map, which causes no notification."""
        facts = facts_of(name)
        entry = self._record.get(name)
        if entry is not None and entry.kind == "file":
            return not entry.is_on_disk()
        return facts is not None and facts.st_mtime_ns >= self._began_ns

    def _note_unsure(self, name: str, former: str) -> None:
        self._born[name] = self._num_passes
        self.open.add(name)
        self._unsure[name] = former
        self.changed.pop(name, None)

    def _note_folder(self, name: str, event: Any, *, is_by_agent: bool) -> None:
        if event.mask & _ARRIVES:
            is_renamed = bool(event.cookie) and self._leaving.cookie == event.cookie
            self._watch(name, is_new=True, former=self._leaving.name if is_renamed else "")
            if is_by_agent:
                self.changed.pop(name, None)
        elif event.mask & _LEAVES:
            if event.mask & flags.MOVED_FROM:  # A deleted folder is empty, and loses its watch by itself.
                self._forget_below(name)
            self.changed.pop(name, None)
            if not is_by_agent:
                self.cleared.add(name)

    def _forget_below(self, folder: str) -> None:
        for number, name in list(self._folders.items()):
            if is_within(name, folder):
                del self._folders[number]
                with suppress(OSError):  # The folder may have been deleted since.
                    self._inotify.rm_watch(number)
        for name in [name for name in (*self.changed, *self.open) if is_within(name, folder)]:
            self.changed.pop(name, None)
            self.open.discard(name)
            self._unsure.pop(name, None)

    def _watch(self, folder: str, *, is_new: bool, former: str = "") -> None:
        """Watches a folder and all below it. The entries of a new one count as changed, as they may be older."""
        if not self._scope.includes_folder(folder):
            return
        try:
            self._folders[self._inotify.add_watch(folder or os.curdir, _MASK)] = folder
            device = os.lstat(folder or os.curdir).st_dev
            with os.scandir(folder or os.curdir) as scan:
                entries = [entry for entry in scan if is_new or entry.is_dir(follow_symlinks=False)]
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return  # It has gone already, or the script cannot read it either.
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise UsageError(
                f"the working directory has more folders than Linux can watch, as in {folder.partition('/')[0]}/: "
                f"list those of data in {IGNORE_FILE}, or raise fs.inotify.max_user_watches with sysctl"
            ) from error
        if is_new:
            self.changed[folder] = ""
        elif folder and device != os.lstat(os.path.dirname(folder) or os.curdir).st_dev:
            self.mounts.append(folder)
        for entry in entries:
            name = os.path.join(folder, entry.name)
            if is_new:
                self._born[name] = self._num_passes
            its_former = former and os.path.join(former, entry.name)
            if entry.is_dir(follow_symlinks=False):
                self._watch(name, is_new=is_new, former=its_former)
            else:
                self._note_unsure(name, its_former)

    def checkpoint_of(self, name: str) -> str:
        """Returns the highest folder that has appeared together with a file, between two passes of training, or ""."""
        born = self._born.get(name)
        folders = [folder for folder in folders_of(name) if born and self._born.get(folder) == born]
        return folders[-1] if folders else ""

    def look_at(self, name: str) -> None:
        """Counts a file as changed, because it is not as it was noted, unless it is open."""
        if name not in self.open:
            self.changed.setdefault(name, "")

    def settle(self) -> None:
        """Finds out which of the files without a notification of their closing are in fact closed."""
        self.update()
        unsure = dict(self._unsure)
        if not unsure:
            return
        written = open_files(psutil.pids(), modes=("w", "r+", "a", "a+"))
        # A file that was closed before that look has its notification by now, and one that was opened again too.
        stamps = {name: _time_of(name) for name in unsure.keys() - written}
        self.update()
        for name, former in unsure.items():
            if self._unsure.pop(name, None) is not None and name in stamps:
                if stamps[name] == _time_of(name):
                    self.open.discard(name)
                    self.changed[name] = former
                else:
                    self._unsure[name] = ""


def _time_of(name: str) -> int | None:
    facts = facts_of(name)
    return facts.st_mtime_ns if facts else None


def open_files(process_ids: Iterable[int], modes: Container[str]) -> set[str]:
    """Returns the files below the working directory that these processes have opened in one of psutil's modes."""
    prefix = os.path.join(os.getcwd(), "")
    names = set()
    for process_id in process_ids:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            files = psutil.Process(process_id).open_files()
            names |= {file.path.removeprefix(prefix) for file in files if file.mode in modes}
    return names
