"""Holds another host's changes until their content is here and they are committed, and then applies them together."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from pushreduce.cluster.directory.entries import folders_of
from pushreduce.cluster.sharing.conflicts import Conflicts
from pushreduce.cluster.sharing.downloads import Download, Downloads
from pushreduce.cluster.sharing.messages import Applied, Change, Chunk, Commit
from pushreduce.cluster.sharing.outdated import OutdatedFiles
from pushreduce.cluster.sharing.peer import Peer
from pushreduce.cluster.sharing.placing import Obstacle, Placing
from pushreduce.cluster.sharing.record import Entry, Record, facts_of

_SECONDS_FOR_RANKS = 5.0
"""The longest time for which complete changes wait for this host's ranks, which may in turn be waiting for a file."""
_SECONDS_FOR_START = 30.0
"""The same before their first call. A slower host may still be importing, and has yet to open its log."""


class Inbox:
    """The changes of one peer.

    Args:
        on_obstacle: Gets a name that cannot be shared, and the reason.
    """

    def __init__(
        self,
        peer: Peer,
        downloads: Downloads,
        record: Record,
        conflicts: Conflicts,
        placing: Placing,
        outdated: OutdatedFiles,
        on_obstacle: Callable[[str, Obstacle], None],
    ) -> None:
        self.peer = peer
        self.downloads = downloads
        self._record = record
        self._conflicts = conflicts
        self._placing = placing
        self._outdated = outdated
        self._on_obstacle = on_obstacle
        self.pending: dict[str, Change] = {}
        """The changes that are not in place, by their keys."""
        self.commit: Commit | None = None
        self._committed_at = 0.0
        self._committed: set[str] = set()
        """The keys that the commit covers. A program that keeps writing must not hold it up with later ones."""
        self._awaited: list[Download] = []
        """The incomplete content of those changes, once `apply` has looked for it."""
        self.num_placed_files = 0

    def add(self, changes: Sequence[Change]) -> None:
        """Takes announced changes, and begins to get their content. A cleared folder precedes its new entries."""
        if cleared := {change.name for change in changes if change.kind == "cleared"}:
            self._drop_all(lambda change: not cleared.isdisjoint(folders_of(change.name)))
        for change in changes:
            self.pending[change.key] = change
            if change.kind == "open":
                del self.pending[change.key]
            elif self._needs_content(change):
                if facts_of(change.name) is None:
                    self._record.put(Entry(change.path, "awaited", checkpoint=change.checkpoint))
                # The commit tries again. Until then, the other script can finish its saving.
                with suppress(OSError):
                    self.downloads.begin(change)
        self._record.save()

    def _drop_all(self, is_void: Callable[[Change], bool]) -> None:
        self.pending = {key: change for key, change in self.pending.items() if not is_void(change)}

    def take_chunk(self, chunk: Chunk) -> None:
        try:
            gone = self.downloads.take(chunk)
        except OSError:
            if self.commit is not None:
                raise
        else:
            if gone is not None:
                self._drop_all(lambda change: change.digest == gone)

    def take_commit(self, commit: Commit) -> None:
        if self.commit is None:
            self._committed_at = time.monotonic()
        self.commit = Commit(commit.number, min(commit.call, (self.commit or commit).call))
        self._committed.update(self.pending)

    def drop_needless_content(self) -> None:
        """Stops the copies of files that have been replaced, or that this host has written too."""
        digests = self.downloads.by_digest.keys()
        if (current := self.downloads.current) is not None and self.pending.get(current.key) is current:
            self._counts(current)
        for digest in digests - {change.digest for change in self.pending.values()}:
            self.downloads.drop(digest)

    @property
    def awaits_content(self) -> bool:
        while self._awaited and not self.downloads.is_under_way(self._awaited[-1]):
            self._awaited.pop()
        return bool(self._awaited)

    def is_due(self, num_calls: float) -> bool:
        """Returns whether to try `apply`, given the number of calls that this host's ranks have reached."""
        if self.commit is None or self.awaits_content:
            return False
        seconds = _SECONDS_FOR_RANKS if num_calls else _SECONDS_FOR_START
        return num_calls >= self.commit.call or time.monotonic() > self._committed_at + seconds

    def apply(self, logs: Collection[str]) -> None:
        """Puts the committed changes in place and answers the commit, unless some content is still missing.

        Args:
            logs: The files that this host's ranks have opened for appending, even if they have not written yet.
        """
        for name in self.pending.keys() & set(logs):
            self._conflicts.keep_own(name, self.peer)
        files = list(filter(self._needs_content, self._committed_changes()))
        for change in files:
            self.downloads.begin(change)
        downloads = [self.downloads.by_digest[change.digest] for change in files]
        self._awaited = [download for download in downloads if not download.is_complete]
        if self._awaited:
            return
        arriving = set(files)
        for change in self._committed_changes():
            self._outdated.release(change.name)
            if change not in arriving and (obstacle := self._placing.obstacle_to(change)):
                self._leave_out(change, obstacle)
        self._apply_all_but_files(self._committed_changes())
        num_uses = Counter(change.digest for change in files)
        num_uses.update(change.digest for key, change in self.pending.items() if key not in self._committed)
        # A file that points to the latest checkpoint comes last, as on the host that has written it.
        for change in sorted(files, key=lambda change: change.modified_ns):
            num_uses[change.digest] -= 1
            content = self.downloads.by_digest[change.digest].path
            self._placing.put_file(content, change, self.peer, is_needed_again=num_uses[change.digest] > 0)
        self.num_placed_files += len(files)
        self._drop_all(lambda change: change.key in self._committed)
        self._committed.clear()
        self.drop_needless_content()
        self._record.save()
        assert self.commit is not None
        self.peer.send(Applied(self.commit.number))
        self.commit = None

    def _leave_out(self, change: Change, obstacle: Obstacle) -> None:
        """Drops a change that must not be made here, and sees to it that nobody reads the earlier version instead."""
        del self.pending[change.key]
        is_gone = change.kind == "deleted" and facts_of(change.name) is None
        if not (is_gone or self._is_here(change) or self._placing.is_kept_anyway(change)):
            self._on_obstacle(change.name, obstacle)

    def _committed_changes(self) -> list[Change]:
        return [self.pending[key] for key in sorted(self._committed & self.pending.keys())]

    def _apply_all_but_files(self, changes: Sequence[Change]) -> None:
        arriving = {change.name for change in changes if change.kind in ("file", "folder", "link")}
        cleared = [change for change in changes if change.kind == "cleared"]
        for change in cleared:
            self._placing.clear(change, self.peer, spared=arriving)
        if cleared:
            self._record.note_vanished({change.name for change in cleared}, cleared[0].modified_ns)
        for change in reversed(changes):
            if change.kind == "deleted":
                self._placing.delete(change, self.peer)
        for change in changes:
            if change.kind == "folder":
                self._placing.make_folders(change.name, change, self.peer)
            elif change.kind == "link":
                self._placing.put_link(change, self.peer)

    def _needs_content(self, change: Change) -> bool:
        """Returns whether a change is that of a file which this host is to get. One that does not count is dropped."""
        is_file = self._counts(change) and change.kind == "file"
        return is_file and not self._placing.obstacle_to(change) and not self._is_here(change)

    def _is_here(self, change: Change) -> bool:
        return change.kind == "file" and self._record.has_content(change.name, change.size, change.digest)

    def _counts(self, change: Change) -> bool:
        """Returns whether a change concerns this host and wins over its version, and drops it otherwise."""
        name = change.name
        if not self._placing.includes(change):
            self._conflicts.refuse(name, self.peer)
        elif self._conflicts.admit(change, self.peer) and not self._placing.is_outdated(name, change):
            return True
        del self.pending[change.key]
        return False
