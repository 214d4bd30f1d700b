"""Copies the working directory to a host, and the job's results back.

A file travels as a whole, and only if it differs. Stamps decide that for the files that were equal before, and digests
for others of equal size, such as the checkpoints that each host has written itself.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from rich.filesize import decimal

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory import places
from pushreduce.run.directory.entries import PARTIAL_PREFIX, folders_of, is_inside, link_to
from pushreduce.run.directory.ignore_file import IGNORE_FILE, is_missed
from pushreduce.run.ssh.connection import HostError
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper import files
from pushreduce.run.ssh.helper.files import Stamp, stamp_of
from pushreduce.run.ssh.helper.server import WORK
from pushreduce.run.ssh.helper.wire import Wire
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.ledger import Ledger, Pair
from pushreduce.run.ssh.selection import Listing, Selection
from pushreduce.settings.error_text import listed_up_to

_SPARE_BYTES = 50_000_000
"""A disk with less room after the copy counts as full."""
_NUM_NAMED = 3
_COPY_OF_WORK = "working-directory"


class Upload:
    """What a host lacks of the working directory. The constructor finds that out, and changes no file."""

    def __init__(self, host: Host, selection: Selection, listing: Listing) -> None:
        self._host = host
        self._listing = listing
        self._stamps = host.stamps(WORK)
        self.is_first = not self._stamps
        differing = _differing(host, list(listing.files), listing.files, self._stamps)
        self.private_keys = {
            name for name in differing if selection.is_private_key(name, listing.files[name])
        }
        self.sizes = {name: listing.files[name].size for name in differing if name not in self.private_keys}
        """The files that will travel."""
        self.credentials = {
            name for name in self.sizes if selection.may_hold_credentials(name, listing.files[name])
        }

    def keep_refused_credentials(self, ledger: Ledger) -> None:
        for name in self.credentials:
            if not ledger.may_copy_credentials.get(name):
                del self.sizes[name]

    def check_size(self, max_bytes: float) -> None:
        """Raises UsageError if there is more to copy than the user has allowed."""
        num_bytes = sum(self.sizes.values())
        if num_bytes <= max_bytes:
            return
        raise UsageError(
            f"{decimal(num_bytes)} would be copied to {self._host.label}, above all "
            f"{largest_entries(self.sizes)}: list what the script does not need in {IGNORE_FILE}, or raise "
            f"--max-copy-gb from {max_bytes / 1e9:g}"
        )

    def make_room(self, display: Display) -> None:
        """Deletes on the host what has been deleted here, and raises HostError if its disk is still too full."""
        host = self._host
        self._mirror_deletions(display)
        free_bytes = host.connection.ask("free_bytes")
        if free_bytes < (needed := sum(self.sizes.values()) + _SPARE_BYTES):
            raise HostError(
                f"the disk of {host.label} is full, with {decimal(free_bytes)} free in {host.target.directory} "
                f"where {decimal(needed)} are needed: free some space, or name another with --remote-dir"
            )

    def _mirror_deletions(self, display: Display) -> None:
        host = self._host
        record = host.record
        if record.mirrored_files is None:
            record.mirrored_files = {
                name: self._stamps[name] for name in record.mirrored_paths & self._stamps.keys()
            }
        present = {*self._listing.files, *self._listing.folders, *self._listing.links}
        deleted = {path for path in record.mirrored_paths - present if not os.path.lexists(path)}
        record.mirrored_paths = present | (record.mirrored_paths - deleted)
        for name in self._listing.files.keys() - self.sizes.keys() - self.private_keys:
            if name in self._stamps and name not in self.credentials:
                record.mirrored_files[name] = self._stamps[name]
        replaced = {*self._listing.files, *self._listing.links}.intersection(
            folders_of(*self._stamps)
        )  # These folders have become files.
        deleted |= replaced
        # The script must not read an outdated copy of a file that now stays here.
        deleted |= ((self.private_keys | self.credentials) - self.sizes.keys()) & self._stamps.keys()
        if not deleted:
            return
        affected = {name for name in self._stamps if not deleted.isdisjoint([name, *folders_of(name)])}
        copies = {
            name
            for name in affected
            if self._stamps[name].is_unchanged_since(record.mirrored_files.get(name))
        }
        host.connection.ask("remove", WORK, sorted(copies))
        host.connection.ask("remove_empty_folders", sorted(deleted.union(folders_of(*copies)) - present))
        for name in copies | deleted:
            record.mirrored_files.pop(name, None)
            record.equal_files.pop(name, None)
        own = sorted(affected - copies)
        if in_the_way := sorted(replaced.intersection(folders_of(*own))):
            raise HostError(
                f"{in_the_way[0]} is no folder here, but one with other files in {host.place_of()}: move that away"
            )
        if own:
            display.say(
                f"{host.label} keeps {listed_up_to(_NUM_NAMED, own)}, which it has not got from here. If the job "
                f"should not see that, delete it in {host.place_of()}"
            )

    def send(self, display: Display) -> None:
        host = self._host
        record = host.record
        count_bytes = display.progress(host.label, "copying", sum(self.sizes.values()))

        def send_files(wire: Wire) -> None:
            for name in self.sizes:
                files.send(wire, Path(name), count_bytes)

        stored = host.connection.ask(
            "store", WORK, self._listing.folders, list(self.sizes), transfer=send_files
        )
        host.connection.ask("add_links", self._listing.links)
        host.connection.ask("add_folders", self._listing.ignored_folders)
        copies = {name: Stamp(*stamp) for name, stamp in zip(self.sizes, stored, strict=True)}
        for name, stamp in copies.items():
            record.equal_files[name] = Pair(self._listing.files[name], stamp)
        record.mirrored_files = {**(record.mirrored_files or {}), **copies}
        record.followed_links = self._listing.followed_links
        record.before_start = host.stamps(WORK)
        record.prepared_ns = int(host.connection.ask("time_ns"))


class Download:
    """The files that have changed on a host since the start. The constructor lists them."""

    def __init__(self, host: Host, ledger: Ledger) -> None:
        self._host = host
        self._ledger = ledger
        self._closed_folders: set[Path] = set()
        """The new folders whose files go into the host's folder here."""
        before = host.record.before_start
        present = host.stamps(WORK)
        changed = {
            name: stamp for name, stamp in present.items() if not stamp.is_unchanged_since(before.get(name))
        }
        # The newest come first, because the final model matters most if the disk or the link gives out.
        newest_first = sorted(changed, key=lambda name: -changed[name].changed_ns)
        self.stamps = {name: changed[name] for name in newest_first if places.may_be_result(name)}
        refused = filter(is_missed, changed.keys() - self.stamps.keys())
        self.refused = sorted(name for name in refused if ".cache" not in name.split("/"))
        """The changed files that must not be written here, apart from caches."""
        self.deleted = sorted(filter(self._is_plain_path, before.keys() - present.keys()))
        """The files that the host has had at the start, and has no more."""
        self._stand_ins: dict[Path, Path] = {}
        """The new folders that take the results for folders that must not be entered."""

    def _is_plain_path(self, name: str) -> bool:
        """Returns whether a result of this name would be written under that name, unless a file is in its way."""
        return places.may_be_result(name) and self._blocking_folder(name) is None

    def _blocking_folder(self, name: str) -> Path | None:
        closed = (folder for folder in reversed(Path(name).parents) if folder in self._closed_folders)
        return places.blocking_folder(name, self._was_followed) or next(closed, None)

    def set_new_folders_aside(self) -> None:
        """Sends the folders that are not here yet to the host's folder, since they may be half a checkpoint."""
        self._closed_folders = {
            Path(folder) for folder in set(folders_of(*self.stamps)) if not os.path.lexists(folder)
        }

    def _was_followed(self, link: Path) -> bool:
        """Returns whether the last copy to this host has followed a link to the same place."""
        record = self._host.record
        if record.followed_links is None:
            return str(link) in record.mirrored_paths
        return record.followed_links.get(str(link)) == os.path.realpath(link)

    def may_replace(self, name: str) -> bool:
        """Returns whether a result's place here is free, or has a file that the host has had in its present form."""
        if not self._is_plain_path(name):
            return False
        if places.would_change_code(name, self._ledger.has_come_from_host):
            return False
        if not os.path.lexists(name):
            return True
        pair = self._host.record.equal_files.get(name)
        stamp = stamp_of(Path(name))
        return pair is not None and stamp is not None and stamp.is_unchanged_since(pair.here)

    def differing(self, names: Sequence[str]) -> list[str]:
        """Returns those of the files that are missing here, or have another content."""
        here = {
            name: stamp for name in names if self._is_plain_path(name) and (stamp := stamp_of(Path(name)))
        }
        return _differing(self._host, names, here, self.stamps)

    def missing(self) -> list[str]:
        """Returns the files whose content is here neither under their names, nor as a version that was set aside."""
        differing = self.differing(list(self.stamps))
        versions = {name: list(map(Path, self._ledger.versions_of(name))) for name in differing}
        present = equal_copies(self._host, versions, self.stamps)
        # A folder that is set aside comes whole or not at all, because a model is of no use without a part.
        blocked = {name: self._blocking_folder(name) for name in differing}
        needed = {folder for name, folder in blocked.items() if folder and name not in present}
        return [name for name in differing if name not in present or blocked[name] in needed]

    def fetch(self, names: Sequence[str], display: Display, *, taken: Container[str] = ()) -> dict[str, Path]:
        """Copies some of the files into the working directory.

        Returns:
            A mapping from the name of each result that was set aside to the path that it got instead. A result is set
            aside if its name is in `taken`, if the user has a file or a link in its place, or if it is new code.
        """
        host = self._host
        count_bytes = display.progress(host.label, "fetching", sum(self.stamps[name].size for name in names))
        set_aside = {}
        cleaned_folders = set()

        def receive_files(wire: Wire) -> None:
            for name in names:
                path = self._path_for(name)
                if path.parent not in cleaned_folders:
                    files.remove_partial_files(path.parent)
                    cleaned_folders.add(path.parent)
                # The user may save the file while it travels, so it gets its place only afterwards.
                arrived = path.with_name(f"{PARTIAL_PREFIX}arrived")
                files.receive(wire, arrived, count_bytes)
                if path == Path(name) and name not in taken and self.may_replace(name):
                    stamp = self._ledger.note_fetched(arrived.replace(path))
                    host.record.equal_files[name] = Pair(stamp, self.stamps[name])
                    continue
                if path == Path(name) or os.path.lexists(path):
                    path = places.free_name_beside(path, host.label)
                set_aside[name] = arrived.rename(path)
                self._ledger.note_fetched(path)
                self._ledger.other_versions.setdefault(name, set()).add(str(path))

        host.connection.ask("load", WORK, list(names), transfer=receive_files)
        return set_aside

    def fetch_bare_entries(self, selection: Selection, *, may_relink: bool) -> list[str]:
        """Creates the host's new empty folders and links to folders, and returns the links that must not be made.

        Args:
            may_relink: Whether a link here, such as `latest`, is to follow the host's.
        """
        record = self._host.record
        answer = self._host.connection.ask("bare_entries", record.prepared_ns)
        refused = []
        for name, target in msgspec.convert(answer, dict[str, str]).items():
            if not self._is_plain_path(name) or os.path.realpath(name) == os.path.realpath(target):
                continue
            if os.path.lexists(name) and not (target and may_relink):
                continue
            if target and not self._may_link(name, target, selection):
                refused.append(name)
                continue
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            record.mirrored_paths.add(name)
            if target:
                link_to(Path(target), Path(name))
            else:
                os.mkdir(name)
        return refused

    def _may_link(self, name: str, target: str, selection: Selection) -> bool:
        """Returns whether a link replaces nothing but another, adds no module, and lets no ignored folder travel."""
        is_free = not os.path.lexists(name) or (os.path.islink(name) and is_inside(Path(name), Path()))
        below = f"{target}/file"
        is_plain = (
            places.may_be_result(below) and places.blocking_folder(below) is None and os.path.isdir(target)
        )
        if not (is_free and is_plain) or places.would_link_code(name, self._ledger.has_come_from_host):
            return False
        return selection.leaves_out_folder(name) or not selection.leaves_out_folder(target)

    def _path_for(self, name: str) -> Path:
        """Returns the path with a stand-in for any folder that must not be entered."""
        blocked = self._blocking_folder(name)
        if blocked is None:
            return Path(name)
        if blocked in self._closed_folders:
            return self._path_for(str(places.folder_of_host(self._host.label) / _COPY_OF_WORK / name))
        if blocked not in self._stand_ins:
            self._stand_ins[blocked] = places.free_name_beside(blocked, self._host.label)
            self._stand_ins[blocked].mkdir()
        return self._path_for(str(self._stand_ins[blocked] / Path(name).relative_to(blocked)))

    def delete_here(self, names: Sequence[str]) -> None:
        """Deletes some of `deleted`, with their other hosts' versions and the folders that this leaves empty."""
        # Otherwise a checkpoint that the script has rotated away would stay here as a folder without a model.
        beside = [
            version
            for name in names
            for version in self._ledger.versions_of(name)
            if version.startswith(name)
        ]
        for name in dict.fromkeys([*names, *beside]):
            os.remove(name)
            del self._ledger.fetched[name]
        for folder in sorted(set(folders_of(*names)), reverse=True):
            with suppress(OSError):
                os.rmdir(folder)


def _differing(
    host: Host, names: Sequence[str], here: Mapping[str, Stamp], there: Mapping[str, Stamp]
) -> list[str]:
    """Returns the files whose two sides differ, and notes the others as equal."""
    equal = host.record.equal_files
    pairs = {name: Pair(here[name], there[name]) for name in names if name in here and name in there}
    unsure = [
        name for name, pair in pairs.items() if pair != equal.get(name) and pair.here.size == pair.there.size
    ]
    own: list[str] = []
    # Both sides read their files at the same time.
    its = host.connection.ask(
        "digests", WORK, unsure, transfer=lambda _: own.extend(files.digest_of(Path(name)) for name in unsure)
    )
    for name, own_digest, its_digest in zip(unsure, own, its, strict=True):
        if own_digest == its_digest:
            equal[name] = pairs[name]
    return [name for name in names if name not in pairs or pairs[name] != equal.get(name)]


def equal_copies(
    host: Host, candidates: Mapping[str, Sequence[Path]], stamps: Mapping[str, Stamp]
) -> dict[str, Path]:
    """Returns for each of a host's files one of its candidates here that has the same content, if there is one."""
    unsure: defaultdict[str, list[Path]] = defaultdict(list)
    for name, paths in candidates.items():
        for path in paths:
            if (stamp := stamp_of(path)) and stamp.size == stamps[name].size:
                unsure[name].append(path)
    its = dict(zip(unsure, host.connection.ask("digests", WORK, list(unsure)), strict=True))
    return {
        name: path for name, paths in unsure.items() for path in paths if files.digest_of(path) == its[name]
    }


def largest_entries(sizes: Mapping[str, int]) -> str:
    """Names the largest files and folders at the top of the working directory, as in "data/ (3.1 GB) and 2 more"."""
    totals: Counter[str] = Counter()
    for name, size in sizes.items():
        top, slash, _ = name.partition("/")
        totals[top + slash] += size
    words = [f"{name} ({decimal(size)})" for name, size in totals.most_common()]
    return listed_up_to(_NUM_NAMED, words)
