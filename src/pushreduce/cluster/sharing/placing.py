"""Applies another host's changes to this host's directory, as far as a host may write there."""

from __future__ import annotations

import os
import shutil
import stat
import time
from collections.abc import Container
from pathlib import Path
from typing import NamedTuple

from pushreduce.cluster.directory import places
from pushreduce.cluster.directory.entries import folders_of, is_inside
from pushreduce.cluster.directory.ignore_file import IGNORE_FILE, escaped
from pushreduce.cluster.sharing.conflicts import Conflicts
from pushreduce.cluster.sharing.disk import Disk
from pushreduce.cluster.sharing.messages import EARLIER, Change
from pushreduce.cluster.sharing.peer import Peer
from pushreduce.cluster.sharing.record import Entry, Record, facts_of, kind_of
from pushreduce.cluster.sharing.scope import Scope
from pushreduce.cluster.sharing.watcher import Watcher

_PERMISSIONS = 0o777


class Obstacle(NamedTuple):
    """Why a change cannot be made on this host, and what the user can do about it."""

    cause: str
    remedy: str


_OF_CODE = Obstacle("no host may change another's code", "save it in a new folder, apart from your code")


class Placing:
    """Writes and deletes the entries that other hosts have changed."""

    def __init__(
        self, disk: Disk, record: Record, scope: Scope, watcher: Watcher, conflicts: Conflicts
    ) -> None:
        self._disk = disk
        self._record = record
        self._scope = scope
        self._watcher = watcher
        self._conflicts = conflicts
        self._began_ns = time.time_ns()

    def includes(self, change: Change) -> bool:
        """Returns whether a change concerns a name that this host shares."""
        if change.kind in ("folder", "cleared"):
            return bool(change.name) and self._scope.includes_folder(change.name)
        return self._scope.includes(change.name)

    def obstacle_to(self, change: Change) -> Obstacle | None:
        """Returns why a host must not make a change here, if there is a reason."""
        name = change.name
        if change.kind == "withheld":
            line = f"!{escaped(os.path.basename(name))}"
            return Obstacle("it may hold credentials", f"add the line {line} to the writer's {IGNORE_FILE}")
        # A link such as `latest`, which an earlier job has left, can be replaced without anything passing through it.
        is_relinked = change.kind in ("link", "deleted") and is_inside(Path(name), Path())
        passed = [*folders_of(name)] if is_relinked else [name, *folders_of(name)]
        if link := next(filter(self._is_own_link, passed), None):
            return Obstacle(f"{link} is a link there", f"make {link} a folder")
        files_in_the_way = filter(os.path.isfile, (name, *folders_of(name)))
        is_new_code = change.kind in ("file", "link") and self._is_protected_code(name)
        if is_new_code or any(map(self._is_protected_code, files_in_the_way)):
            return _OF_CODE
        if change.kind in ("file", "link") and self._holds_protected_entries(name):
            return Obstacle(f"{name} is a folder with other files there", "move that folder away")
        if change.kind == "link":
            target = os.fsdecode(change.digest)
            if not (self._scope.includes(target) and is_inside(Path(target), Path())):
                return Obstacle("it is a link to a place that the hosts do not share", "save a copy instead")
            if places.would_link_code(name, self._record.is_received):
                return _OF_CODE
        return None

    def is_kept_anyway(self, change: Change) -> bool:
        """Returns whether this host's script has written a file too, whose version the record cannot compare.

        That is one with credentials, whose digest must not travel, or one behind a link, which is not watched.
        """
        facts = facts_of(change.name)
        if facts is None or not self._is_new(facts) or self._record.is_received(change.name):
            return False
        if change.kind == "withheld":
            # A version from before an earlier call is outdated. One that is not yet in the record is of the present.
            entry = self._record.get(change.name)
            return entry is None or not entry.is_on_disk() or entry.epoch >= change.epoch
        return any(map(self._is_own_link, folders_of(change.name)))

    def _holds_protected_entries(self, name: str) -> bool:
        """Returns whether a name is a folder that `clear` would not leave empty."""
        if os.path.islink(name):
            return False
        below = (
            f"{folder}/{entry}"
            for folder, subfolders, files in os.walk(name)
            for entry in (*subfolders, *files)
        )
        return not all(map(self._may_remove, below))

    def _may_remove(self, name: str) -> bool:
        is_folder = os.path.isdir(name) and not os.path.islink(name)
        is_shared = self._scope.includes_folder(name) if is_folder else self._scope.includes(name)
        return is_shared and not (name in self._watcher.open or self._is_protected_code(name))

    def _is_own_link(self, name: str) -> bool:
        """Returns whether a name is a link to a folder that has not been made in the course of a shared job."""
        entry = self._record.get(name)
        return os.path.islink(name) and os.path.isdir(name) and (entry is None or entry.kind != "link")

    def _is_protected_code(self, name: str) -> bool:
        """Returns whether a name is that of code, apart from code that has come with the job, as in a saved model."""
        return places.would_change_code(name, self._record.is_received)

    def is_outdated(self, name: str, change: Change) -> bool:
        """Returns whether the agent of another job in this directory has brought a later version of a file."""
        facts = facts_of(name)
        entry = self._record.get(name)
        if facts is None or kind_of(facts) != "file" or (entry is not None and entry.is_on_disk()):
            return False
        return self._is_new(facts) and facts.st_mtime_ns > change.modified_ns

    def _is_new(self, facts: os.stat_result) -> bool:
        """Returns whether a file has been written since the start. Either of its times may mislead."""
        return min(facts.st_mtime_ns, facts.st_ctime_ns) > self._began_ns

    # -- new entries -----------------------------------------------------------------------------------------------

    def put_link(self, change: Change, peer: Peer) -> None:
        source = self._disk.new_path()
        source.symlink_to(
            os.path.relpath(os.fsdecode(change.digest), os.path.dirname(change.name) or os.curdir)
        )
        self._put(source, change, peer)

    def put_file(self, content: Path, change: Change, peer: Peer, *, is_needed_again: bool) -> None:
        """Moves or copies content to its name. The file keeps its time, by which scripts find their last checkpoint."""
        source = Path(shutil.copyfile(content, self._disk.new_path())) if is_needed_again else content
        source.chmod(change.mode & _PERMISSIONS | stat.S_IRUSR)
        os.utime(source, ns=(change.modified_ns, change.modified_ns))
        self._put(source, change, peer)

    def _put(self, source: Path, change: Change, peer: Peer) -> None:
        name = change.name
        self.make_folders(os.path.dirname(name), change, peer)
        if (facts := facts_of(name)) is not None and kind_of(facts) == "folder":
            self.clear(change, peer, spared=())
            self._disk.delete(name)
            if os.path.lexists(name):  # The script has written into it meanwhile.
                self._disk.set_aside(name)
        elif facts is not None and (change.epoch == EARLIER or self._is_own(name, facts)):
            self._disk.set_aside(name)
        self._disk.put(source, name)
        self._note(name, change, peer)

    def make_folders(self, folder: str, change: Change, peer: Peer) -> None:
        """Makes a folder and those above it. It replaces a file or a link, so that nothing is written through one."""
        for name in reversed([folder, *folders_of(folder)] if folder else []):
            facts = facts_of(name)
            if facts is not None and kind_of(facts) == "folder":
                continue
            if facts is not None:
                self._discard(name, facts)
            source = self._disk.new_path()
            source.mkdir()
            try:
                self._disk.put(source, name)
            except OSError:
                if not os.path.isdir(name):  # Otherwise the script has just made it too.
                    raise
            self._note(name, change, peer)
            self._watcher.update()  # A file that arrives before the folder is watched would pass for the script's.

    def _note(self, name: str, change: Change, peer: Peer) -> None:
        """Enters the present state of a name into the record."""
        facts = facts_of(name)
        kind = (facts and kind_of(facts)) or "deleted"
        old = self._record.get(name)
        self._record.put(
            Entry(
                os.fsencode(name),
                kind,
                facts.st_mtime_ns if facts and kind == "file" else change.modified_ns,
                facts.st_size if facts and kind == "file" else 0,
                change.digest if kind == change.kind else b"",
                checkpoint=change.checkpoint,
                is_received=True,
                is_kept=kind == "file" and old is not None and old.is_kept_now,
                author=peer.disk,
                epoch=change.epoch,
            )
        )

    # -- entries that go -------------------------------------------------------------------------------------------

    def delete(self, change: Change, peer: Peer) -> None:
        """Deletes a file, a link or an empty folder."""
        if places.blocking_folder(change.name) is None:
            self._remove(change.name, change, peer)

    def clear(self, change: Change, peer: Peer, spared: Container[str]) -> None:
        """Removes what a folder holds, apart from the `spared` names and from what has been written meanwhile."""
        if places.blocking_folder(f"{change.name}/file") is not None:
            return
        below: list[str] = []
        for folder, subfolders, names in os.walk(change.name):
            subfolders[:] = [name for name in subfolders if self._scope.includes_folder(f"{folder}/{name}")]
            below += [f"{folder}/{name}" for name in (*subfolders, *names)]
        for name in reversed(below):
            entry = self._record.get(name)
            is_newer = (
                entry is not None
                and entry.is_on_disk()
                and self._conflicts.is_concurrent(entry, change, peer)
            )
            if self._may_remove(name) and not (is_newer or name in spared or self.is_outdated(name, change)):
                self._remove(name, change, peer)

    def _remove(self, name: str, change: Change, peer: Peer) -> None:
        if (facts := facts_of(name)) is not None:
            if kind_of(facts) != "folder":
                self._discard(name, facts)
            elif not os.listdir(name):
                self._disk.delete(name)
        if facts_of(name) is None:
            self._note(name, change, peer)

    def _discard(self, name: str, facts: os.stat_result) -> None:
        if self._is_own(name, facts):
            self._disk.set_aside(name)
        else:
            self._disk.delete(name)

    def _is_own(self, name: str, facts: os.stat_result) -> bool:
        """Returns whether this host has had a file before the job's start, or has kept it beside another host's."""
        self._watcher.update()
        if name in self._watcher.changed or name in self._watcher.open:
            return True  # The script has written it since the change was admitted.
        entry = self._record.get(name)
        if entry is None or not entry.is_on_disk():
            return not self._is_new(facts) or (entry is not None and entry.is_kept)
        return not entry.is_received and (entry.epoch == EARLIER or entry.is_kept)
