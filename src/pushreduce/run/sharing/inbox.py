"""Holds another host's changes until their content is here and they are committed, and then applies them together."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from pushreduce.run.directory.entries import folders_of
from pushreduce.run.sharing.conflicts import Conflicts
from pushreduce.run.sharing.downloads import Download, Downloads
from pushreduce.run.sharing.messages import Applied, Change, Chunk, Commit
from pushreduce.run.sharing.peer import Peer
from pushreduce.run.sharing.placing import Obstacle, Placing
from pushreduce.run.sharing.record import HERE, Entry, Record, facts_of

_SECONDS_FOR_RANKS = 5.0
"""The longest time for which complete changes wait for this host's ranks, which may in turn be waiting for a file."""
_SECONDS_FOR_START = 30.0
"""The same before their first call. A slower host may still be importing, and has yet to open its log."""


class Inbox:
    """The changes of one peer.

    Args:
        is_placed_here: Whether this host writes the peer's files. Otherwise one with the same disk does.
        on_obstacle: Gets a name that cannot be shared, and the reason.
    """

    def __init__(
        self,
        peer: Peer,
        downloads: Downloads,
        record: Record,
        conflicts: Conflicts,
        placing: Placing,
        on_obstacle: Callable[[str, Obstacle], None],
        *,
        is_placed_here: bool,
    ) -> None:
        self.peer = peer
        self.downloads = downloads
        self._record = record
        self._conflicts = conflicts
        self._placing = placing
        self._is_placed_here = is_placed_here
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
            self.pending[change.key] = change = _after(self.pending.get(change.key), change)
            if self._needs_content(change):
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
            for key, change in self.pending.items() if gone else ():
                if change.digest == gone:
                    self.pending[key] = replace(change, kind="open")

    def take_commit(self, commit: Commit) -> None:
        if self.commit is None:
            self._committed_at = time.monotonic()
        self.commit = Commit(commit.number, min(commit.call, (self.commit or commit).call))
        self._committed.update(self.pending)

    def drop_needless_content(self) -> None:
        """Stops the copies of files that have been replaced, or that this host has written too."""
        needed = {change.digest for change in self.pending.values()}
        current = self.downloads.current
        if current and self.pending.get(current.key) is current and not self._counts(current):
            needed.discard(current.digest)
        for digest in self.downloads.by_digest.keys() - needed:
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
        is_ready = num_calls >= self.commit.call and not self._awaits_host_of_same_disk()
        return is_ready or time.monotonic() > self._committed_at + seconds

    def _awaits_host_of_same_disk(self) -> bool:
        """Returns whether that host has yet to bring a file whose reading this one must forbid."""
        if self._is_placed_here or self.peer.shares_disk:
            return False
        return any(change.is_partial and facts_of(change.name) is None for change in self.pending.values())

    def apply(self) -> None:
        """Puts the committed changes in place and answers the commit, unless some content is still missing."""
        changes = [self.pending[key] for key in sorted(self._committed & self.pending.keys())]
        files = list(filter(self._needs_content, changes))
        for change in files:
            self.downloads.begin(change)
        downloads = [self.downloads.by_digest[change.digest] for change in files]
        self._awaited = [download for download in downloads if not download.is_complete]
        if self._awaited:
            return
        obstacles = {change: self._placing.obstacle_to(change) for change in changes if self._counts(change)}
        self._apply_all_but_content([change for change, obstacle in obstacles.items() if not obstacle])
        self._put_files(files)
        assert self.commit is not None
        author = HERE if self.peer.shares_disk else self.peer.disk
        for change in filter(self._placing.includes, changes):
            self._conflicts.note(change, author, is_after_call=self.commit.call == 0)
            if (obstacle := obstacles.get(change)) and self._is_missed(change):
                self._on_obstacle(change.name, obstacle)
        self._drop_all(lambda change: change.key in self._committed)
        self._committed.clear()
        self.drop_needless_content()
        self._record.save()
        self.peer.send(Applied(self.commit.number))
        self.commit = None

    def _is_missed(self, change: Change) -> bool:
        """Returns whether this host is any different for having left out a change."""
        if change.kind == "deleted":
            return facts_of(change.name) is not None
        return not self._placing.is_here(change)

    def _put_files(self, files: Sequence[Change]) -> None:
        num_uses = Counter(change.digest for change in files)
        num_uses.update(change.digest for key, change in self.pending.items() if key not in self._committed)
        in_place = self._placing.edited_in_place(files)
        # A file that points to the latest checkpoint comes last, as on the host that has written it.
        for change in sorted(files, key=lambda change: change.modified_ns):
            num_uses[change.digest] -= 1
            content = self.downloads.by_digest[change.digest].path
            if change.name in in_place:
                self._placing.overwrite(content, change, self.peer)
            else:
                self._placing.put_file(
                    content, change, self.peer, is_needed_again=num_uses[change.digest] > 0
                )
        self.num_placed_files += len(files)

    def _apply_all_but_content(self, changes: Sequence[Change]) -> None:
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
            elif self._placing.is_appended(change):
                self._placing.append(change, self.peer)
            elif change.kind == "file" and self._placing.is_here(change):
                self._placing.give_permissions(change, self.peer)

    def _needs_content(self, change: Change) -> bool:
        """Returns whether a change is that of a file which this host is to get whole."""
        is_file = change.kind == "file" and self._counts(change) and not self._placing.obstacle_to(change)
        return is_file and not (self._placing.is_appended(change) or self._placing.is_here(change))

    def _counts(self, change: Change) -> bool:
        """Returns whether a change concerns this host, and wins over its version."""
        if not (self._is_placed_here and self._placing.includes(change)):
            return False
        return self._conflicts.admits(change, self.peer) and not self._placing.is_outdated(
            change.name, change
        )


def _after(earlier: Change | None, change: Change) -> Change:
    """Returns a change that also stands for an earlier one of its name, which is not in place yet."""
    if earlier is None or change.former_path != change.path:
        return change
    change = replace(change, former_path=earlier.former_path)
    if earlier.base and earlier.tail and change.tail and change.base == earlier.digest:
        return replace(change, base=earlier.base, tail=earlier.tail + change.tail)
    return change
