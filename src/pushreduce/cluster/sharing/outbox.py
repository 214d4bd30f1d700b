"""Announces this host's changes, serves their content, and knows which of them the other hosts have in place."""

from __future__ import annotations

import hashlib
import itertools
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import cast

from msgspec.structs import replace

from pushreduce.cluster.directory.entries import folders_of
from pushreduce.cluster.sharing.messages import (
    CHUNK_BYTES,
    EARLIER,
    Change,
    Changes,
    Chunk,
    Commit,
    Keeps,
    Kind,
    Pull,
)
from pushreduce.cluster.sharing.peer import Peer
from pushreduce.cluster.sharing.record import HERE, Entry, Record, chunk_at, facts_of, kind_of
from pushreduce.cluster.sharing.scope import Scope
from pushreduce.cluster.sharing.watcher import Watcher
from pushreduce.communication.runtime.file_gate import Board

_MAX_TAIL_BYTES = 1 << 14
"""The most content that travels with an announcement, which saves a round trip."""
_MAX_BYTES_OF_TAILS = 1 << 20
"""The most such content at a time. Unlike pulled content, it waits in memory for the link."""
_CHANGES_PER_MESSAGE = 256
_SECONDS_BETWEEN_VERSIONS = 2.0
"""The time for which a further version of a file, such as a log, is held back unless a rank waits for it."""


class Outbox:
    """This host's changes."""

    def __init__(
        self, peers: Sequence[Peer], watcher: Watcher, record: Record, scope: Scope, board: Board
    ) -> None:
        self._peers = peers
        self._receivers = [peer for peer in peers if peer.is_receiver]
        self._watcher = watcher
        self._record = record
        self._scope = scope
        self._board = board
        self._unannounced: dict[str, tuple[Entry, str]] = {}
        """The entries that the other hosts have yet to hear of, with the former names of the renamed ones."""
        self._announced: dict[str, tuple[Change, float]] = {}
        """The last announcement of each file, with its time."""
        self._spare_tail_bytes = 0
        self.first_change_at: float | None = None
        """The time of the oldest change that no commit covers."""
        self.last_change_at = 0.0
        """The last time at which a further name has joined those changes."""
        self._uncommitted: set[str] = set()

    @property
    def is_empty(self) -> bool:
        """Whether all hosts have the changes that have been noted."""
        return not self._unannounced and not any(peer.undelivered for peer in self._receivers)

    def is_on_its_way(self, name: str, peer: Peer) -> bool:
        """Returns whether this host has a version of a file that another cannot have seen yet."""
        return name in self._unannounced or name in peer.undelivered

    def checkpoints_on_their_way(self) -> set[bytes]:
        """Returns the folders of the checkpoints of which another host lacks a file."""
        keys = set(self._unannounced).union(*(peer.undelivered for peer in self._receivers))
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
        changed = watcher.changed
        watcher.cleared = set()
        watcher.changed = {}
        for name in self._record.note_vanished(cleared, now_ns) if cleared else ():
            self._unannounced.pop(name, None)
            self._release(name)
        for name in cleared:
            self._note(Entry(os.fsencode(name), "cleared", now_ns), f"{name}/", "")
            if facts_of(name) is None:
                self._note(Entry(os.fsencode(name), "deleted", now_ns), name, "")
        for name, former in changed.items():
            if entry := self._entry_of(name, now_ns):
                self._note(entry, name, former)
        self._record.save()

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
            self._release(name)
            return Entry(path, "deleted", now_ns)
        if kind == "link":
            target = _target_of(name)
            return Entry(path, kind, facts.st_mtime_ns, digest=os.fsencode(target)) if target else None
        if not os.access(name, os.R_OK):  # It is another user's, or has just been deleted.
            return None
        if kind == "file" and self._scope.withholds(name):
            kind = "withheld"
        old = self._record.get(name)
        size = 0 if kind == "folder" else facts.st_size
        checkpoint = os.fsencode(self._watcher.checkpoint_of(name))
        is_kept = old is not None and old.is_kept_now
        return Entry(path, kind, facts.st_mtime_ns, size, checkpoint=checkpoint, is_kept=is_kept)

    def _note(self, entry: Entry, key: str, former: str) -> None:
        entry = replace(entry, author=HERE, epoch=self._board.num_calls)
        self._record.put(entry)
        if any(peer.wants(entry.name) for peer in self._receivers):
            self._unannounced.pop(key, None)
            self._unannounced[key] = entry, former
            if key not in self._uncommitted:
                self._uncommitted.add(key)
                self.last_change_at = time.monotonic()
                self.first_change_at = self.first_change_at or self.last_change_at

    def _release(self, name: str) -> None:
        """Lets a name travel in both directions again, after this host has deleted its own version."""
        self._announced.pop(name, None)
        for peer in self._peers:
            peer.kept.discard(name)
            if name in peer.refused:
                peer.refused.remove(name)
                peer.send(Keeps(os.fsencode(name), is_kept=False))

    def note_earlier_changes(self) -> None:
        """Queues what earlier starts have shared or deleted, because some hosts may have missed it."""
        for entry in self._record:
            is_gone = entry.kind == "deleted" and facts_of(entry.name) is None
            if (
                entry.epoch == EARLIER
                and (is_gone or entry.is_on_disk())
                and self._scope.includes(entry.name)
            ):
                self._unannounced[entry.name] = entry, ""

    # -- announcing ------------------------------------------------------------------------------------------------

    def announce_new(self) -> None:
        """Announces the changes, apart from those of files that have only just been announced."""
        limit = time.monotonic() - _SECONDS_BETWEEN_VERSIONS
        announced = self._announced
        self._announce(
            [key for key in self._unannounced if key not in announced or announced[key][1] < limit]
        )

    def commit(self, call: int) -> dict[Peer, int]:
        """Announces all changes, and asks the other hosts to put them in place at a call.

        Returns:
            The number of the commit that each host has to apply.
        """
        self._announce(list(self._unannounced))
        self._uncommitted.clear()
        self.first_change_at = None
        behind = [peer for peer in self._receivers if peer.undelivered]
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
            entry, former = self._unannounced.pop(key)
            change = Change(
                entry.path,
                cast(Kind, entry.kind),
                entry.epoch,
                entry.modified_ns,
                entry.size,
                digest=entry.digest,
            )
            yield self._with_content(change, entry, former) if entry.kind == "file" else change

    def _with_content(self, change: Change, entry: Entry, former: str) -> Change:
        """Completes the change of a file by its digest. If that is being written again, the change says so."""
        name = entry.name
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            facts = os.lstat(name)
            change = replace(
                change,
                mode=facts.st_mode,
                former_path=os.fsencode(former),
                is_kept=entry.is_kept,
                checkpoint=entry.checkpoint,
            )
            if digest := entry.digest or (former and self._record.known_digest(facts)):
                change = replace(change, digest=digest)
            else:
                change = self._after_reading(change)
            if entry.is_on_disk() and name not in self._watcher.open:
                self._record.remember_digest(facts, change.digest)
                self._record.put(replace(self._record.get(name) or entry, digest=change.digest))
                self._announced[name] = change, time.monotonic()
                return change
        self._watcher.look_at(name)
        return Change(entry.path, "open", entry.epoch)

    def _after_reading(self, change: Change) -> Change:
        """Returns the change with its file's digest, and with what the other hosts need if the file has only grown."""
        last, _ = self._announced.get(change.name, (None, 0.0))
        self._board.is_copying |= change.size > CHUNK_BYTES
        hasher = hashlib.sha256()
        with open(change.name, "rb") as file:
            if last is not None and 0 < last.size < change.size:
                for offset in range(0, last.size, CHUNK_BYTES):
                    hasher.update(file.read(min(CHUNK_BYTES, last.size - offset)))
                if hasher.digest() == last.digest:
                    change = replace(change, base=last.digest)
            start = last.size if last is not None and change.base else 0
            if (length := change.size - start) <= min(_MAX_TAIL_BYTES, self._spare_tail_bytes):
                self._spare_tail_bytes -= length
                change = replace(change, tail=os.pread(file.fileno(), length, start))
            return replace(change, digest=hashlib.file_digest(file, lambda: hasher).digest())

    def _send(self, changes: Sequence[Change]) -> None:
        for peer in self._receivers:
            if wanted := [change for change in changes if peer.wants(change.name)]:
                peer.undelivered.update((change.key, peer.num_committed + 1) for change in wanted)
                peer.is_pulling |= any(change.size > CHUNK_BYTES for change in wanted)
                peer.send(Changes(wanted))

    # -- the other hosts' answers ----------------------------------------------------------------------------------

    def serve(self, peer: Peer, pull: Pull) -> None:
        """Sends a chunk. If its file has changed, the other host first learns what has become of it."""
        peer.is_pulling = self._board.is_copying = True
        if not (data := self._read(pull)):
            for name in self._record.names_with(pull.digest):
                self._watcher.look_at(name)
            self._watcher.settle()
            self.note_changes()
            self._announce(list(self._unannounced))
            rewritten = self._watcher.open.intersection(self._record.names_with(pull.digest))
            self._send([Change(os.fsencode(name), "open", self._board.num_calls) for name in rewritten])
            data = self._read(pull)  # It may only have been renamed.
        peer.send(Chunk(pull.writer, pull.number, data))

    def _read(self, pull: Pull) -> bytes:
        name = self._record.file_with(pull.digest)
        return b"" if name is None or name in self._watcher.open else chunk_at(name, pull.offset)

    def note_applied(self, peer: Peer, number: int) -> None:
        peer.num_applied = number
        peer.is_pulling = False
        peer.undelivered = {key: commit for key, commit in peer.undelivered.items() if commit > number}


def _target_of(link: str) -> str:
    """Returns the name to which a link leads, or "" if that is outside the working directory or the link has gone."""
    try:
        target = os.path.relpath(os.path.join(os.path.dirname(link), os.readlink(link)))
    except FileNotFoundError:
        return ""
    return "" if target.partition("/")[0] in (os.curdir, os.pardir) else target
