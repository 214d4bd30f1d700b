"""Applies another host's changes to this host's directory, as far as a host may write there."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Container, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from pushreduce.run.directory import places
from pushreduce.run.directory.entries import folders_of, is_inside
from pushreduce.run.directory.ignore_file import IGNORE_FILE, escaped
from pushreduce.run.sharing import openings
from pushreduce.run.sharing.conflicts import is_concurrent
from pushreduce.run.sharing.disk import Disk
from pushreduce.run.sharing.messages import CHUNK_BYTES, EARLIER, Change
from pushreduce.run.sharing.peer import Peer
from pushreduce.run.sharing.record import Entry, Record, chunks_of, facts_of, kind_of
from pushreduce.run.sharing.scope import Scope
from pushreduce.run.sharing.watcher import Watcher

_PERMISSIONS = 0o777


class Obstacle(NamedTuple):
    """Why a change cannot be made on this host, and what the user can do about it."""

    cause: str
    remedy: str


_OF_CODE = Obstacle("no host may change another's code", "save it in a new folder, apart from your code")


class Placing:
    """Writes and deletes the entries that other hosts have changed."""

    def __init__(self, disk: Disk, record: Record, scope: Scope, watcher: Watcher) -> None:
        self._disk = disk
        self._record = record
        self._scope = scope
        self._watcher = watcher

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
        return self._record.is_new(facts) and facts.st_mtime_ns > change.modified_ns

    def is_here(self, change: Change) -> bool:
        return self._record.has_content(change.name, change.size, change.digest)

    def is_appended(self, change: Change) -> bool:
        """Returns whether a change only adds its tail to this host's version."""
        entry = self._record.get(change.name)
        if not (entry and change.base and change.former_path == change.path and _is_editable(change.name)):
            return False
        return (entry.digest, entry.size + len(change.tail)) == (
            change.base,
            change.size,
        ) and entry.is_on_disk()

    def edited_in_place(self, changes: Sequence[Change]) -> set[str]:
        """Returns the files that must not be replaced, because the script would go on using the earlier ones."""
        writers = self._watcher.writers
        sizes = {change.name: change.size for change in changes if change.former_path == change.path}
        # Writing a small file in place is quicker than finding out who has it open.
        names = {name for name, size in sizes.items() if size <= CHUNK_BYTES}
        if len(names) < len(sizes):
            in_use = openings.of_script(writers.rank_ids, openings.SEEING_CHANGES)
            names.update(name for _, name, _ in in_use if name in sizes)
        return set(filter(_is_editable, names.union(writers.files, self._watcher.open)))

    # -- new entries -----------------------------------------------------------------------------------------------

    def put_link(self, change: Change, peer: Peer) -> None:
        source = self._disk.new_path()
        source.symlink_to(
            os.path.relpath(os.fsdecode(change.digest), os.path.dirname(change.name) or os.curdir)
        )
        os.utime(source, ns=(change.modified_ns, change.modified_ns), follow_symlinks=False)
        self._put(source, change, peer)

    def put_file(self, content: Path, change: Change, peer: Peer, *, is_needed_again: bool) -> None:
        """Moves or copies content to its name."""
        source = Path(shutil.copyfile(content, self._disk.new_path())) if is_needed_again else content
        _give_facts(source, change)
        self._put(source, change, peer)

    def overwrite(self, content: Path, change: Change, peer: Peer) -> None:
        if change.epoch == EARLIER or self._is_own(change.name):
            shutil.copy2(change.name, self._disk.path_aside(change.name))
        self._edit(change, peer, 0, chunks_of(content))

    def append(self, change: Change, peer: Peer) -> None:
        self._edit(change, peer, change.size - len(change.tail), [change.tail])

    def give_permissions(self, change: Change, peer: Peer) -> None:
        """Applies the change of a file whose content is here."""
        if stat.S_IMODE(os.stat(change.name).st_mode) != _permissions_of(change) and _is_editable(
            change.name
        ):
            self._edit(change, peer, change.size, [])

    def _edit(self, change: Change, peer: Peer, offset: int, chunks: Iterable[bytes]) -> None:
        with self._disk.editing(change.name) as path:
            with path.open("r+b") as file:
                file.seek(offset)
                file.writelines(chunks)
                file.truncate()
            _give_facts(path, change)
        self._note(change.name, change, peer)

    def _put(self, source: Path, change: Change, peer: Peer) -> None:
        name = change.name
        self.make_folders(os.path.dirname(name), change, peer)
        if (facts := facts_of(name)) is not None and kind_of(facts) == "folder":
            self.clear(change, peer, spared=())
            self._disk.delete(name)
            if os.path.lexists(name):  # The script has written into it meanwhile.
                self._disk.set_aside(name)
        elif facts is not None and (change.epoch == EARLIER or self._is_own(name)):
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
                self._discard(name)
            source = self._disk.new_path()
            source.mkdir()
            try:
                self._disk.put(source, name)
            except OSError:
                if not os.path.isdir(name):  # Otherwise the script has just made it too.
                    raise
            self._note(name, change, peer)

    def _note(self, name: str, change: Change, peer: Peer) -> None:
        """Enters the present state of a name into the record."""
        facts = facts_of(name)
        kind = (facts and kind_of(facts)) or "deleted"
        self._record.put(
            Entry(
                os.fsencode(name),
                kind,
                facts.st_mtime_ns if facts and kind in ("file", "link") else change.modified_ns,
                facts.st_size if facts and kind == "file" else 0,
                change.digest if kind == change.kind else b"",
                checkpoint=change.checkpoint,
                is_received=True,
                author=peer.disk,
                epoch=change.epoch,
                follows=change.follows,
                inode=facts.st_ino if facts else 0,
                mode=facts.st_mode if facts else 0,
            )
        )
        self._watcher.accept(name)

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
            is_newer = entry is not None and entry.is_on_disk() and is_concurrent(entry, change, peer)
            if self._may_remove(name) and not (is_newer or name in spared or self.is_outdated(name, change)):
                self._remove(name, change, peer)

    def _remove(self, name: str, change: Change, peer: Peer) -> None:
        if (facts := facts_of(name)) is not None:
            if kind_of(facts) != "folder":
                self._discard(name)
            elif not os.listdir(name):
                self._disk.delete(name)
        if facts_of(name) is None:
            self._note(name, change, peer)

    def _discard(self, name: str) -> None:
        # The peer may only have renamed its own version of a file that both have written.
        if self._is_own(name) or ((entry := self._record.get(name)) and entry.is_kept):
            self._disk.set_aside(name)
        else:
            self._disk.delete(name)

    def _is_own(self, name: str) -> bool:
        """Returns whether a file has content from before the job's start that no other host has brought."""
        self._watcher.update()
        entry, facts = self._record.get(name), facts_of(name)
        if facts is None or not facts.st_size or self._record.is_received(name):
            return False
        if name in self._watcher.changed or name in self._watcher.open:
            return True  # The script has written it since the change was admitted.
        return entry.epoch == EARLIER if entry and entry.is_on_disk() else not self._record.is_new(facts)


def _is_editable(name: str) -> bool:
    """Returns whether a file can be written in place. A second hard link might lead out of the directory."""
    facts = facts_of(name)
    if facts is None or kind_of(facts) != "file":
        return False
    return facts.st_nlink == 1 and facts.st_uid == os.geteuid() and os.access(name, os.W_OK)


def _permissions_of(change: Change) -> int:
    return change.mode & _PERMISSIONS | stat.S_IRUSR


def _give_facts(path: Path, change: Change) -> None:
    """Gives a file its permissions, and its time, by which scripts find their last checkpoint."""
    path.chmod(_permissions_of(change))
    os.utime(path, ns=(change.modified_ns, change.modified_ns))
