"""Decides whether another host's change counts on this one, which may have written the same name."""

from __future__ import annotations

import os
from collections.abc import Callable

from msgspec.structs import replace

from pushreduce.cluster.sharing.messages import EARLIER, Change, Keeps
from pushreduce.cluster.sharing.outbox import Outbox
from pushreduce.cluster.sharing.peer import Peer
from pushreduce.cluster.sharing.record import HERE, Entry, Record, facts_of
from pushreduce.cluster.sharing.watcher import Watcher


class Conflicts:
    """The rule for a name that several hosts write.

    A change that follows a call over all ranks replaces an earlier one, as on one disk. Of two writers in one epoch,
    each keeps its own version until it deletes that, and any other host follows the first of them in the group.

    Args:
        on_kept: Gets the name of a file of which this host keeps its own version.
    """

    def __init__(
        self, record: Record, watcher: Watcher, outbox: Outbox, on_kept: Callable[[str], None]
    ) -> None:
        self._record = record
        self._watcher = watcher
        self._outbox = outbox
        self._on_kept = on_kept

    def admit(self, change: Change, peer: Peer) -> bool:
        """Returns whether a change counts here. If its name stays another version's, it tells the peer."""
        if change.epoch == EARLIER:
            return self._is_newer(change)
        if change.kind == "cleared":
            return True
        name = change.name
        entry = self._record.get(name)
        if change.kind == "deleted":
            is_others = entry is not None and entry.author != peer.disk and entry.kind != "awaited"
            is_in_use = entry and is_others and (entry.is_kept_now or self.is_concurrent(entry, change, peer))
            return not (is_in_use or name in self._watcher.open)
        if name in self._watcher.open:
            self.keep_own(name, peer)
            return False
        if entry is None or entry.author == peer.disk:
            return True
        if entry.is_kept_now:
            self.refuse(name, peer)
            return False
        if entry.kind == "awaited" or not (change.is_kept or self.is_concurrent(entry, change, peer)):
            return True
        if entry.kind in ("deleted", "folder") or entry.digest == change.digest != b"":
            return True
        if entry.author == HERE:
            self.keep_own(name, peer)
        elif entry.author < peer.disk:
            self._record.put(replace(entry, is_kept=True))
            self.refuse(name, peer)
        else:
            self._record.put(replace(entry, is_kept=True, author=peer.disk))
            return True
        return False

    def is_concurrent(self, entry: Entry, change: Change, peer: Peer) -> bool:
        """Returns whether the peer may have made its change without having seen the version that this host has."""
        if entry.author == peer.disk:
            return False
        return entry.epoch >= change.epoch or (
            entry.author == HERE and self._outbox.is_on_its_way(entry.name, peer)
        )

    def _is_newer(self, change: Change) -> bool:
        """Returns whether a change from an earlier start is one that this host has missed."""
        entry = self._record.get(change.name)
        facts = facts_of(change.name)
        if facts is None:
            return entry is None or entry.kind != "deleted" or entry.modified_ns < change.modified_ns
        if entry is None or not entry.is_on_disk():
            return change.kind != "deleted" and facts.st_mtime_ns <= change.modified_ns
        return not (entry.is_kept and not entry.is_received) and entry.modified_ns < change.modified_ns

    def keep_own(self, name: str, peer: Peer) -> None:
        """Makes a file this host's own, and tells the peer that has written it too."""
        entry = self._record.get(name)
        if entry is None or entry.author != HERE:
            entry = Entry(os.fsencode(name), "open", author=HERE, epoch=0)
        self._record.put(replace(entry, is_kept=True))
        self.refuse(name, peer)
        self._on_kept(name)

    def refuse(self, name: str, peer: Peer) -> None:
        """Tells a peer to send no further version of a name."""
        peer.refused.add(name)
        peer.send(Keeps(os.fsencode(name), is_kept=True))

    def note(self, keeps: Keeps, peer: Peer) -> None:
        """Notes that a peer keeps another version of a file, which must then not replace this host's either."""
        name = os.fsdecode(keeps.path)
        if not keeps.is_kept:
            peer.kept.discard(name)
            return
        entry = self._record.get(name)
        if entry is not None and entry.author == HERE and entry.kind == "file":
            self._record.put(replace(entry, is_kept=True))
        peer.kept.add(name)
