"""Decides which version of a name this host has if several write it, and whether the script may then read it."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.sharing.messages import EARLIER, Change
from pushreduce.run.sharing.outdated import Mark, OutdatedFiles
from pushreduce.run.sharing.peer import Peer
from pushreduce.run.sharing.record import HERE, Entry, Record, facts_of
from pushreduce.run.sharing.watcher import Watcher

_OF_SEVERAL = (
    "although several hosts have written it, and each has only its own version: let one rank write it, give each "
    f"rank's file its own name, or list it in {IGNORE_FILE} if each host is to keep its own"
)
_OF_OPEN = "although another host was still writing it during the last call: finish the file before that call"


class Conflicts:
    """The rule for a name that several hosts write.

    A version replaces those that it follows, which are the ones that its writer knew from before its last call. If
    several versions with different content remain, each writer keeps its own, and no host may read the file. All hosts
    hear of all versions, and so come to the same result.
    """

    def __init__(self, label: str, record: Record, watcher: Watcher, outdated: OutdatedFiles) -> None:
        self._label = label
        self._record = record
        self._watcher = watcher
        self._outdated = outdated
        self._versions: dict[str, dict[int, Change]] = {}
        """The latest version of each name by each author."""
        self.known_as_partial: set[str] = set()
        """The names of which all hosts know that this one's version is partial, so that its growth is no news."""

    def followed_epoch(self, name: str, epoch: int) -> int:
        """Returns `Change.follows` for a version that this host writes in an epoch."""
        if any(each.is_partial for each in self._versions.get(name, {}).values()):
            return epoch - 1  # Their growth is not announced.
        others = (each.epoch for author, each in self._versions.get(name, {}).items() if author != HERE)
        return min(epoch - 1, max(others, default=EARLIER))

    def note(self, change: Change, author: int, *, is_after_call: bool = False) -> None:
        """Takes a version of any host, once that is in place or has been left out.

        Args:
            is_after_call: Whether it has come with a call of only some ranks, which begins no epoch.
        """
        name = change.name
        self._outdated.release(name)
        if change.kind == "cleared":  # Not every host has heard of the author's versions that go with it.
            for other, versions in self._versions.items():
                if other.startswith(f"{name}/"):
                    versions.pop(author, None)
        if change.epoch == EARLIER or change.kind == "cleared":
            return
        versions = self._versions.setdefault(name, {})
        versions[author] = change = replace(change, tail=b"")
        self.known_as_partial -= set() if change.is_partial else {name}
        files = [
            each
            for each in versions.values()
            if _has_content(each) and not _is_replaced(each, versions.values())
        ]
        is_left_out = author != HERE and change in files and self._is_being_written(name)
        is_divided = is_left_out or len({each.digest for each in files}) > 1
        if is_partial := any(each.is_partial for each in files):
            self._forbid(name, _OF_SEVERAL, EARLIER)
        elif is_divided or any(each.kind == "open" for each in files):
            epoch = EARLIER if is_after_call else min(each.epoch for each in files)
            self._forbid(name, _OF_SEVERAL if is_divided else _OF_OPEN, epoch)
        entry = self._record.get(name)
        if entry and entry.author == HERE and entry.is_kept != (is_divided or is_partial):
            self._record.put(replace(entry, is_kept=not entry.is_kept))

    def recall(self) -> None:
        """Forbids the reading of the files that several hosts have written in an earlier start."""
        for entry in self._record:
            if entry.is_kept and entry.is_on_disk() and self._watcher.scope.includes(entry.name):
                self._forbid(entry.name, f"{_OF_SEVERAL}. Delete it to start it afresh", EARLIER)

    def _forbid(self, name: str, cause: str, epoch: int) -> None:
        self._outdated.add(name, Mark(f"{self._label} has read {name}, {cause}", epoch, is_for_all=False))

    def _is_being_written(self, name: str) -> bool:
        return name in self._watcher.open and bool((facts := facts_of(name)) and facts.st_size)

    def admits(self, change: Change, peer: Peer) -> bool:
        """Returns whether a peer's change takes the place of this host's version."""
        if change.epoch == EARLIER:
            return self._is_newer(change)
        if change.kind == "cleared":
            return True
        entry = self._record.get(change.name)
        if change.kind == "open" or self._is_being_written(change.name):
            return False
        if change.kind == "deleted":
            return entry is None or not is_concurrent(entry, change, peer)
        if entry is None or entry.author == peer.disk:
            return True
        # An empty file gives way, because all ranks may open a log to which only one writes.
        if change.epoch <= entry.follows or (change.is_partial and entry.author == HERE and entry.size):
            return False
        if entry.epoch > change.follows and entry.kind == change.kind == "link":
            return change.digest > entry.digest  # One disk could have either, and all hosts must agree.
        return entry.epoch <= change.follows or not entry.size or entry.digest == change.replaces != b""

    def _is_newer(self, change: Change) -> bool:
        """Returns whether a change from an earlier start is one that this host has missed."""
        entry = self._record.get(change.name)
        facts = facts_of(change.name)
        if facts is None:
            return entry is None or entry.kind != "deleted" or entry.modified_ns < change.modified_ns
        if entry is None or not entry.is_on_disk():
            return change.kind != "deleted" and facts.st_mtime_ns <= change.modified_ns
        return not (entry.is_kept and not entry.is_received) and entry.modified_ns < change.modified_ns


def is_concurrent(entry: Entry, change: Change, peer: Peer) -> bool:
    """Returns whether a peer may have deleted a name without having seen the version that this host has."""
    is_unseen = entry.epoch >= change.epoch or (entry.author == HERE and entry.name in peer.undelivered)
    return entry.author != peer.disk and is_unseen


def _is_replaced(version: Change, versions: Iterable[Change]) -> bool:
    """Returns whether another version follows this one, or has been written where this one's content was."""
    return any(
        version.epoch <= other.follows
        or (version.epoch <= other.epoch and other.digest != other.replaces == version.digest != b"")
        for other in versions
    )


def _has_content(change: Change) -> bool:
    return change.kind == "open" or (change.kind == "file" and change.size > 0)
