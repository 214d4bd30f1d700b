"""Finds the changes of the working directory: from notifications, and by scanning where those are missing."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import psutil
from inotify_simple import Event, flags

from pushreduce.communication.runtime.file_gate import Board
from pushreduce.run.directory.entries import PARTIAL_PREFIX, folders_of
from pushreduce.run.sharing import openings
from pushreduce.run.sharing.notifications import Notifications
from pushreduce.run.sharing.outdated import OutdatedFiles
from pushreduce.run.sharing.record import Record, facts_of
from pushreduce.run.sharing.scope import Scope
from pushreduce.run.sharing.writers import Writers, await_next_file_time

_ARRIVES = flags.CREATE | flags.MOVED_TO
_LEAVES = flags.DELETE | flags.MOVED_FROM
_CHANGES = flags.MODIFY | flags.CLOSE_WRITE | flags.ATTRIB
_MASK = _ARRIVES | _LEAVES | _CHANGES | flags.ONLYDIR | flags.DONT_FOLLOW | flags.EXCL_UNLINK


class _Leaving(NamedTuple):
    """The first half of a renaming."""

    cookie: int = 0
    former: str = ""
    is_open: bool = False


class Watcher:
    """Collects the names that have changed. A single thread must use it.

    It leaves out what an agent writes or removes, which passes through a name with `PARTIAL_PREFIX`.

    Args:
        rank_ids: The processes of this host's ranks, as far as they have started.
    """

    def __init__(
        self,
        scope: Scope,
        record: Record,
        board: Board,
        notifications: Notifications,
        outdated: OutdatedFiles,
        rank_ids: Sequence[int],
    ) -> None:
        self.scope = scope
        self._record = record
        self._board = board
        self._notifications = notifications
        self._outdated = outdated
        self.writers = Writers(scope, record, board, rank_ids)
        self._listings: dict[str, dict[str, int]] = {}
        """The inode of each entry of each shared folder, with which a scan compares."""
        self._folders: dict[int, str] = {}
        """The name of each watched folder, by the kernel's number for the watch."""
        self._numbers: dict[str, int] = {}
        self.unwatched: set[str] = set()
        """The other shared folders, which are scanned before each call."""
        self._born: dict[str, int] = {}
        """The board's `num_passes` for each entry that has appeared. For a file, each writing renews it."""
        self._num_passes = 0
        self.changed: dict[str, str] = {}
        """The names that are ready to travel, each with the one that its file had before, or "" for a new file."""
        self.open: dict[str, str] = {}
        """The same for the files that have changed, but have not been closed."""
        self._unsure: set[str] = set()
        """Those of them whose writers are not known. They may have none, as with a new hard link."""
        self.cleared: set[str] = set()
        """The folders that have gone."""
        self._leaving = _Leaving()
        self.mounts: list[str] = []
        """The folders below the directory at which another file system begins."""
        self._enter("")

    def set_flag(self, *, has_other_changes: bool) -> None:
        """Lets the ranks pass without asking, unless the caller has changes or this watcher may have some."""
        held = self.open.keys() & self.writers.files.keys(), self.writers.mapped, self.writers.closed
        reasons = self.changed, self.cleared, self._unsure, self.unwatched, *held
        self._notifications.set_flag(has_changes=has_other_changes or any(reasons))

    def update(self) -> None:
        """Takes in all notifications up to this moment."""
        events = self._notifications.take()
        of_agents = {event.cookie for event, _ in events if event.name.startswith(PARTIAL_PREFIX)}
        if os.path.basename(self._leaving.former).startswith(PARTIAL_PREFIX):
            of_agents.add(self._leaving.cookie)
        for event, self._num_passes in events:
            self._outdated.note(event)
            if (folder := self._folders.get(event.wd)) is not None and event.name:
                name = os.path.join(folder, event.name)
                if event.name.startswith(PARTIAL_PREFIX):
                    self._leaving = _Leaving(event.cookie, name) if event.mask & _LEAVES else self._leaving
                elif event.cookie and event.cookie in of_agents:
                    self._list(name)
                    for part in list(
                        self._listings.get(name, ())
                    ):  # The script has been quicker than the watch.
                        self._arrive(f"{name}/{part}", "")
                else:
                    self._note(name, event)
        self._record.lent.clear()
        if any(event.mask & flags.Q_OVERFLOW for event, _ in events):
            self._unsure.update(self.open)
            self._scan(self._listings)

    def _former_of(self, name: str) -> str:
        return self.open.get(name, self.changed.get(name, name))

    def _note(self, name: str, event: Event) -> None:
        former = self._former_of(name)
        if event.mask & _LEAVES:
            self._leaving = _Leaving(event.cookie, former, name in self.open or name in self.writers.files)
            self._leave(name)
            if os.path.isdir(name):  # Two folders may have been exchanged.
                self._arrive(name, "")
        elif event.mask & _ARRIVES:
            is_renamed = event.cookie == self._leaving.cookie != 0
            self._arrive(name, self._leaving.former if is_renamed else "")
            if is_renamed and not self._leaving.is_open:
                self._close(name)
        elif event.mask & flags.MODIFY:
            self._write(name, former)
        elif not event.mask & flags.ISDIR:
            if name not in self.open and self._record.is_modified(name):
                self.changed.setdefault(name, name)
            if event.mask & flags.CLOSE_WRITE:
                self.writers.note_closing(name, is_written=name in self.open)
                self._close(name)

    def _write(self, name: str, former: str) -> None:
        if name not in self.open and name not in self.writers.files:
            self._unsure.add(name)
        self._born[name] = self._num_passes
        self.changed.pop(name, None)
        self.open[name] = former

    def _close(self, name: str) -> None:
        self._unsure.discard(name)
        if name in self.open:
            self.changed[name] = self.open.pop(name)

    def _arrive(self, name: str, former: str) -> None:
        """Counts an entry as changed, with all below it, because that may be older than the folder's watch."""
        inode = self._listings.get(os.path.dirname(name), {}).get(os.path.basename(name))
        if name in self._listings and inode != getattr(facts_of(name), "st_ino", None):
            self.cleared.add(name)  # The notification that the earlier folder has left may be lost.
        self._forget(name)
        self._list(name)
        self._write(name, former)
        if name in self._listings:
            self._close(name)
            for part in list(self._listings[name]):
                self._arrive(f"{name}/{part}", former and f"{former}/{part}")

    def _leave(self, name: str) -> None:
        is_folder = name in self._listings
        self._forget(name)
        self._listings.get(os.path.dirname(name), {}).pop(os.path.basename(name), None)
        if is_folder:
            self.cleared.add(name)
        else:
            self.changed[name] = ""

    def _forget(self, name: str) -> None:
        for part in self._listings.pop(name, ()):
            self._forget(f"{name}/{part}")
        for names in self.changed, self.open, self._born, self.writers.files:
            names.pop(name, None)
        self._unsure.discard(name)
        self.unwatched.discard(name)
        if self._folders.get(number := self._numbers.pop(name, 0)) == name:
            del self._folders[number]
            self._notifications.unwatch(number)

    def _list(self, name: str) -> None:
        """Enters the present state of a name into the listings."""
        folder, part = os.path.split(name)
        facts = facts_of(name)
        is_folder = facts is not None and stat.S_ISDIR(facts.st_mode)
        if name in self._listings and not is_folder:
            self._forget(name)
        if facts is None:
            self._listings.get(folder, {}).pop(part, None)
        elif folder in self._listings:
            self._listings[folder][part] = facts.st_ino
            self._born[name] = self._num_passes
            if is_folder and name not in self._listings:
                self._enter(name)

    def _enter(self, folder: str) -> None:
        """Watches and lists a folder, and all below it."""
        if not self.scope.includes_folder(folder):
            return
        entries = self._watch(folder)
        self._listings[folder] = {entry.name: entry.inode() for entry in entries}
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                self._list(name := os.path.join(folder, entry.name))
                if os.path.ismount(name):
                    self.mounts.append(name)

    def _watch(self, folder: str) -> list[os.DirEntry[str]]:
        """Watches a folder if Linux allows that, and returns its entries."""
        # It may have gone already, or the script cannot read it either.
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            if (number := self._notifications.watch(folder or os.curdir, _MASK)) is None:
                self.unwatched.add(folder)
            else:
                self._folders[number], self._numbers[folder] = folder, number
                self.unwatched.discard(folder)
            return list(os.scandir(folder or os.curdir))
        return []

    def _scan(self, folders: Iterable[str]) -> None:
        """Compares folders with their listings, and with the record."""
        await_next_file_time()
        self._num_passes = self._board.num_passes
        gone: dict[str, int] = {}
        found: dict[str, int] = {}
        for folder in list(folders):
            listing = self._listings[folder]
            for part in {entry.name for entry in self._watch(folder)} | listing.keys():
                name, inode = os.path.join(folder, part), listing.get(part)
                if (facts := facts_of(name)) and inode and facts.st_ctime_ns < self._record.began_ns:
                    continue
                is_folder = bool(facts and stat.S_ISDIR(facts.st_mode))
                if not (self.scope.includes_folder if is_folder else self.scope.includes)(name):
                    continue
                if not facts or (facts.st_ino, is_folder) != (inode, name in self._listings):
                    gone |= {name: inode} if inode else {}
                    found |= {name: facts.st_ino} if facts else {}
                elif not is_folder and not self._record.has_noted(name):
                    self._write(name, self._former_of(name))
                    self._unsure.add(name)
        formers = {inode: name for name, inode in gone.items()}
        for name in gone:
            self._leave(name)
        for name in sorted(found):
            if os.path.dirname(name) in self._listings:  # Otherwise a link has taken its folder's place.
                self._arrive(name, formers.get(found[name], ""))

    def accept(self, name: str) -> None:
        """Takes in what this agent has just made of a name, and has entered into the record."""
        self.update()
        self._list(name)
        if self._record.has_noted(name):
            self.changed.pop(name, None)
            self.open.pop(name, None)
            self.cleared.discard(name)

    def checkpoint_of(self, name: str) -> str:
        """Returns the highest folder that has appeared together with a file, between two passes of training, or ""."""
        born = self._born.get(name)
        folders = [folder for folder in folders_of(name) if born and self._born.get(folder) == born]
        return folders[-1] if folders else ""

    def look_at(self, name: str, former: str) -> None:
        """Counts a file as changed, because it is not as it was noted."""
        if name not in self.open:
            (self.open if name in self.writers.files else self.changed)[name] = former

    def settle(self) -> None:
        """Finds the changes that cause no notification, and which of the changed files are in fact closed."""
        self.update()
        if self.unwatched:
            self._scan(self.unwatched)
        if self._unsure or self.writers.is_look_due:
            held = self._unsure | self.writers.files.keys()
            self._unsure = set()
            self._notifications.set_flag(has_changes=True)  # A rank that finds no new map must find the flag.
            self.writers.look()
            if closed := held.intersection(self.open) - self.writers.files.keys():
                for name in closed - openings.of_processes(psutil.pids(), openings.WRITING):
                    self._close(name)

    def settle_for(self, rank_id: int) -> None:
        """Also lets those open files travel that a waiting rank has written. Another one may be in mid-save."""
        self.settle()
        held = self.open.keys() & self.writers.files.keys()
        own = {name for name in held if self.writers.is_held_by(rank_id, name)}
        if held - own:  # It may have opened one of them since the last look.
            own |= held & openings.of_processes([rank_id], openings.WRITING)
        for name in own:
            self._close(name)
        for name in self.writers.changed_through_maps(rank_id):
            self.changed.setdefault(name, name)
