"""Announces this host's changes, serves their content, and knows which of them the other hosts have in place."""

from __future__ import annotations

import hashlib
import itertools
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, BinaryIO, cast

from msgspec.structs import replace

from pushreduce.communication.runtime.file_gate import Board
from pushreduce.run.directory.entries import folders_of
from pushreduce.run.sharing.conflicts import Conflicts
from pushreduce.run.sharing.messages import (
    CHUNK_BYTES,
    EARLIER,
    Change,
    Changes,
    Chunk,
    Commit,
    Kind,
    Pull,
)
from pushreduce.run.sharing.outdated import OutdatedFiles
from pushreduce.run.sharing.peer import Peer
from pushreduce.run.sharing.record import HERE, Entry, Record, chunk_at, facts_of, kind_of
from pushreduce.run.sharing.scope import Scope
from pushreduce.run.sharing.watcher import Watcher
from pushreduce.run.sharing.writers import MAX_REREAD_BYTES

_MAX_TAIL_BYTES = 1 << 14
"""The most content of a new file that travels with its announcement, which saves a round trip."""
_MAX_BYTES_OF_TAILS = 1 << 20
"""The most such content at a time, including what files have grown by. It waits in memory for the link."""
_CHANGES_PER_MESSAGE = 256
_END_BYTES = 4096
_SECONDS_BETWEEN_VERSIONS = 2.0
"""The time for which a further version of a file, such as a log, is held back unless a rank waits for it."""


class Outbox:
    """This host's changes."""

    def __init__(
        self,
        peers: Sequence[Peer],
        watcher: Watcher,
        record: Record,
        scope: Scope,
        board: Board,
        conflicts: Conflicts,
        outdated: OutdatedFiles,
    ) -> None:
        self._peers = peers
        self._watcher = watcher
        self._record = record
        self._scope = scope
        self._board = board
        self._conflicts = conflicts
        self._outdated = outdated
        self._unannounced: dict[str, tuple[Change, Entry | None]] = {}
        """The changes that the other hosts have yet to hear of, each with the last version that they know."""
        self._announced_at: dict[str, float] = {}
        self._spare_tail_bytes = 0
        self.first_change_at: float | None = None
        """The time of the oldest change that no commit covers."""
        self.last_change_at = 0.0
        """The last time at which a further name has joined those changes."""
        self._uncommitted: set[str] = set()
        self._uncommitted_partial: dict[str, bool] = {}

    @property
    def is_empty(self) -> bool:
        """Whether all hosts have the changes that have been noted."""
        return not any(peer.undelivered for peer in self._peers)

    def checkpoints_on_their_way(self) -> set[bytes]:
        """Returns the folders of the checkpoints of which another host lacks a file."""
        keys = (key for peer in self._peers for key in peer.undelivered)
        return {entry.checkpoint for key in keys if (entry := self._record.get(key))} - {b""}

    # -- noting ----------------------------------------------------------------------------------------------------

    def note_changes(self) -> None:
        """Takes the watcher's changes into the record, with the present epoch."""
        watcher = self._watcher
        if not (watcher.changed or watcher.cleared):
            return
        self._scope.look_again()
        now_ns = time.time_ns()
        highest = (name for name in watcher.cleared if watcher.cleared.isdisjoint(folders_of(name)))
        cleared = sorted(filter(self._scope.includes_folder, highest))
        changed = self._with_other_hard_links(watcher.changed)
        origins = {name: self._origin_of(name, former) for name, former in changed.items()}
        watcher.cleared = set()
        watcher.changed = {}
        for name in self._record.note_vanished(cleared, now_ns) if cleared else ():
            self._unannounced.pop(name, None)
            self._outdated.release(name)
        for name in cleared:
            self._note(Entry(os.fsencode(name), "cleared", now_ns))
            if facts_of(name) is None:
                self._note(Entry(os.fsencode(name), "deleted", now_ns))
        for name, origin in origins.items():
            if entry := self._entry_of(name, now_ns):
                self._note(entry, *origin)
        self._record.save()

    def _with_other_hard_links(self, changed: dict[str, str]) -> dict[str, str]:
        """Adds the other names of the files that have changed in place, of which the kernel says nothing."""
        edited = (facts_of(name) for name, former in changed.items() if name == former)
        inodes = {facts.st_ino for facts in edited if facts and facts.st_nlink > 1}
        names = [entry.name for entry in self._record if entry.inode in inodes] if inodes else []
        return {name: name for name in names} | changed

    def _origin_of(self, name: str, former: str) -> tuple[bytes, Entry | None, bool]:
        """Returns a file's `former_path`, the last version that the others know, and whether that is outdated."""
        former = former or self._outdated.former_name_of(name)
        change, base = self._unannounced.get(former or name, (None, self._record.get(former or name)))
        former_path = change.former_path if change and former else os.fsencode(former)
        return former_path, base if base and base.digest else None, self._outdated.is_outdated(former)

    def _entry_of(self, name: str, now_ns: int) -> Entry | None:
        """Returns the present version of a name, or None if it does not travel."""
        path = os.fsencode(name)
        facts = facts_of(name)
        kind = "deleted" if facts is None else kind_of(facts)
        if kind is None or not (self._scope.includes_folder if kind == "folder" else self._scope.includes)(
            name
        ):
            return None
        if facts is None:
            return Entry(path, "deleted", now_ns)
        if kind == "link":
            target = _target_of(name)
            return Entry(path, kind, facts.st_mtime_ns, digest=os.fsencode(target)) if target else None
        if not os.access(name, os.R_OK):  # It is another user's, or has just been deleted.
            return None
        if kind == "file" and self._scope.withholds(name):
            kind = "withheld"
        return Entry(
            path,
            kind,
            facts.st_mtime_ns,
            size=0 if kind == "folder" else facts.st_size,
            checkpoint=os.fsencode(self._watcher.checkpoint_of(name)),
            inode=facts.st_ino,
            mode=facts.st_mode,
            is_open=name in self._watcher.writers.files,
        )

    def _note(
        self, entry: Entry, former_path: bytes = b"", base: Entry | None = None, is_partial: bool = False
    ) -> None:
        epoch = self._board.num_calls
        follows = self._conflicts.followed_epoch(entry.name, epoch)
        old = self._record.get(entry.name) or entry
        replaces = old.replaces if (old.author, old.epoch) == (HERE, epoch) else old.digest
        self._record.put(
            entry := replace(entry, author=HERE, epoch=epoch, follows=follows, replaces=replaces)
        )
        change = replace(_change_of(entry), former_path=former_path, is_partial=is_partial)
        self._conflicts.note(change, HERE)
        if self._queue(change, base) and change.key not in self._uncommitted:
            self._uncommitted.add(change.key)
            self.last_change_at = time.monotonic()
            self.first_change_at = self.first_change_at or self.last_change_at

    def _queue(self, change: Change, base: Entry | None) -> bool:
        """Queues a change for its announcement, and returns whether any host wants it."""
        self._unannounced.pop(change.key, None)
        peers = [peer for peer in self._peers if peer.wants(change.name)]
        for peer in peers:
            peer.undelivered[change.key] = peer.num_committed + 1
            self._unannounced[change.key] = change, base
        return bool(peers)

    def note_earlier_changes(self) -> None:
        """Queues what earlier starts have shared or deleted, because some hosts may have missed it."""
        for entry in self._record:
            is_gone = entry.kind == "deleted" and facts_of(entry.name) is None
            if (
                entry.epoch == EARLIER
                and (is_gone or entry.is_on_disk())
                and self._scope.includes(entry.name)
            ):
                self._queue(_change_of(entry), None)

    # -- announcing ------------------------------------------------------------------------------------------------

    def announce_new(self) -> None:
        """Announces the changes, apart from those of files that have only just been announced."""
        limit = time.monotonic() - _SECONDS_BETWEEN_VERSIONS
        self._announce([key for key in self._unannounced if self._announced_at.get(key, limit) <= limit])

    def announce_all(self) -> None:
        self._announce(list(self._unannounced))

    def commit(self, call: int) -> dict[Peer, int]:
        """Announces all changes, and asks the other hosts to put them in place at a call.

        Returns:
            The number of the commit that each host has to apply.
        """
        self.announce_all()
        self._conflicts.known_as_partial.update(
            filter(self._uncommitted_partial.get, self._uncommitted_partial)
        )
        self._uncommitted_partial.clear()
        self._uncommitted.clear()
        self.first_change_at = None
        behind = [peer for peer in self._peers if peer.undelivered]
        for peer in behind:
            peer.num_committed += 1
            peer.send(Commit(peer.num_committed, call))
        return {peer: peer.num_committed for peer in behind}

    def _announce(self, keys: Sequence[str]) -> None:
        self._spare_tail_bytes = _MAX_BYTES_OF_TAILS
        for changes in itertools.batched(self._changes_of(keys), _CHANGES_PER_MESSAGE, strict=False):
            self._send(changes)
        self._record.save()

    def _changes_of(self, keys: Iterable[str]) -> Iterator[Change]:
        for key in keys:
            change, base = self._unannounced.pop(key)
            change = self._with_content(change, base) if change.kind == "file" else change
            if change.is_partial and key in self._conflicts.known_as_partial:
                for peer in self._peers:
                    peer.undelivered.pop(key, None)
            else:
                self._uncommitted_partial[key] = change.is_partial
                yield change

    def _with_content(self, change: Change, base: Entry | None) -> Change:
        """Completes the change of a file by its digest. If that is being written again, the change says so."""
        name = change.name
        if self._watcher.writers.is_postponed(name):
            return replace(change, kind="open")
        self._outdated.release(name)
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            facts = os.lstat(name)
            is_moved = change.former_path not in (b"", change.path) and change.size > CHUNK_BYTES
            digest = change.digest or (is_moved and self._record.known_digest(facts))
            change = replace(change, digest=digest) if digest else self._after_reading(change, base)
            entry = self._record.get(name)
            is_unchanged = entry is not None and entry.is_on_disk() and name not in self._watcher.open
            if entry and (is_unchanged or (change.base and change.tail) or self._is_log(name)):
                if is_unchanged:
                    self._record.remember_digest(facts, change.digest)
                self._record.put(replace(entry, digest=change.digest))
                self._announced_at[name] = time.monotonic()
                is_partial = change.is_partial and _continues(change, base)
                self._conflicts.note(
                    change := replace(change, mode=facts.st_mode, is_partial=is_partial), HERE
                )
                return change
        self._conflicts.note(change, HERE)
        self._watcher.look_at(name, os.fsdecode(change.former_path))
        return replace(change, kind="open", base=b"", tail=b"")

    def _after_reading(self, change: Change, base: Entry | None) -> Change:
        """Returns the change with its file's digest, and with what the other hosts need if the file has only grown."""
        held = self._watcher.writers.files.get(change.name)
        hashers = held.hashers if held else {}
        start = base.size if base and base.size < change.size else 0
        with open(change.name, "rb") as file:
            hasher = hashers.pop((base.digest, _end_of(file, start)), None) if base else None
            hasher = hasher or self._hash(hashlib.sha256(), file, 0, start)
            if base and start and hasher.digest() == base.digest:
                change = replace(change, base=base.digest)
            length = change.size - start if change.base else change.size
            if length <= self._spare_tail_bytes and (change.base or length <= _MAX_TAIL_BYTES):
                self._spare_tail_bytes -= length
                change = replace(change, tail=os.pread(file.fileno(), length, change.size - length))
            change = replace(change, digest=self._hash(hasher, file, start, change.size).digest())
            hashers.clear()
            if held:
                end = _end_of(file, change.size)
                is_appended = held.modes <= {"a", "a+"}
                held.is_log = is_appended or (held.modes <= {"a", "w"} and b"\0" not in end)
                if (
                    is_appended and change.size > MAX_REREAD_BYTES
                ):  # In any other mode, the script may go back.
                    hashers[change.digest, end] = hasher
        return change

    def _is_log(self, name: str) -> bool:
        """Returns whether the start of a file can travel while the script adds to it."""
        return name in self._watcher.writers.files and self._watcher.writers.files[name].is_log

    def _hash(self, hasher: Any, file: BinaryIO, start: int, stop: int) -> Any:
        self._board.is_copying |= stop - start > CHUNK_BYTES
        for offset in range(start, stop, CHUNK_BYTES):
            hasher.update(os.pread(file.fileno(), min(CHUNK_BYTES, stop - offset), offset))
        return hasher

    def _send(self, changes: Sequence[Change]) -> None:
        for peer in self._peers:
            if wanted := [change for change in changes if peer.wants(change.name)]:
                peer.is_pulling |= any(change.size > CHUNK_BYTES and not change.tail for change in wanted)
                peer.send(Changes(wanted))

    # -- the other hosts' answers ----------------------------------------------------------------------------------

    def serve(self, peer: Peer, pull: Pull) -> None:
        """Sends a chunk. If its file has changed, the other host first learns what has become of it."""
        peer.is_pulling = self._board.is_copying = True
        if not (data := self._read(pull)):
            for name in self._record.names_with(pull.digest):
                self._watcher.look_at(name, name)
            self._watcher.settle()
            self.note_changes()
            self.announce_all()
            data = self._read(pull)  # It may only have been renamed.
        peer.send(Chunk(pull.writer, pull.number, data))

    def _read(self, pull: Pull) -> bytes:
        for log in filter(self._is_log, self._record.names_with(pull.digest)):
            self._record.lent.add(log)
            return chunk_at(log, pull.offset)[: cast(Entry, self._record.get(log)).size - pull.offset]
        name = self._record.file_with(pull.digest)
        return b"" if name is None or name in self._watcher.open else chunk_at(name, pull.offset)

    def note_applied(self, peer: Peer, number: int) -> None:
        peer.num_applied = number
        peer.is_pulling = False
        peer.undelivered = {key: commit for key, commit in peer.undelivered.items() if commit > number}


def _change_of(entry: Entry) -> Change:
    return Change(
        entry.path,
        cast(Kind, entry.kind),
        entry.epoch,
        entry.follows,
        entry.replaces,
        entry.modified_ns,
        entry.size,
        digest=entry.digest,
        checkpoint=entry.checkpoint,
    )


def _continues(change: Change, base: Entry | None) -> bool:
    """Returns whether a file may still hold its last version, as opposed to having been written afresh."""
    if base is None or change.base or (base.is_open and change.size >= base.size):
        return True
    return (change.digest, change.modified_ns) == (base.digest, base.modified_ns)


def _end_of(file: BinaryIO, size: int) -> bytes:
    return os.pread(file.fileno(), min(size, _END_BYTES), max(size - _END_BYTES, 0))


def _target_of(link: str) -> str:
    """Returns the name to which a link leads, or "" if that is outside the working directory or the link has gone."""
    try:
        target = os.path.relpath(os.path.join(os.path.dirname(link), os.readlink(link)))
    except FileNotFoundError:
        return ""
    return "" if target.partition("/")[0] in (os.curdir, os.pardir) else target
