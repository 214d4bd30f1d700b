"""Copies the working directory to a host, and the job's results back.

A file travels as a whole, and only if it differs. Stamps decide that for the files that were equal before, and digests
for others of equal size, such as the checkpoints that each host has written itself.
"""

from __future__ import annotations

import itertools
import os
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from pushreduce.cluster.ssh.connection import HostError
from pushreduce.cluster.ssh.display import Display, size_text
from pushreduce.cluster.ssh.helper import files
from pushreduce.cluster.ssh.helper.files import Stamp, stamp_of
from pushreduce.cluster.ssh.helper.server import WORK
from pushreduce.cluster.ssh.helper.wire import Wire
from pushreduce.cluster.ssh.host import Host
from pushreduce.cluster.ssh.ledger import Pair
from pushreduce.cluster.ssh.selection import IGNORE_FILE, Listing, Selection, may_be_result
from pushreduce.communication.interface.errors import UsageError
from pushreduce.settings.error_text import listed

_SPARE_BYTES = 50_000_000
"""A disk with less room after the copy counts as full."""
_NUM_NAMED = 3


class Upload:
    """What a host lacks of the working directory. The constructor finds that out, and changes no file."""

    def __init__(self, host: Host, selection: Selection, listing: Listing) -> None:
        self._host = host
        self._listing = listing
        differing = _differing(host, list(listing.files), listing.files, _stamps_on(host))
        self.private_keys = {
            each for each in differing if selection.is_private_key(each, listing.files[each])
        }
        self._sizes = {each: listing.files[each].size for each in differing if each not in self.private_keys}
        self._num_bytes = sum(self._sizes.values())

    def check_size(self, max_bytes: float) -> None:
        """Raises UsageError if there is more to copy than the user has allowed."""
        if self._num_bytes <= max_bytes:
            return
        raise UsageError(
            f"{size_text(self._num_bytes)} would be copied to {self._host.label}, above all "
            f"{largest_entries(self._sizes)}: list what the script does not need in {IGNORE_FILE}, or raise "
            f"--max-copy-gb from {max_bytes / 1e9:g}"
        )

    def make_room(self) -> None:
        """Deletes on the host what has been deleted here, and raises HostError if its disk is still too full."""
        host = self._host
        record = host.record
        present = {*self._listing.files, *self._listing.folders}
        if deleted := {each for each in record.mirrored_paths - present if not os.path.lexists(each)}:
            host.connection.ask("remove", WORK, sorted(deleted))
        record.mirrored_paths = present | (record.mirrored_paths - deleted)
        record.equal_files = {name: pair for name, pair in record.equal_files.items() if name not in deleted}
        free_bytes = host.connection.ask("free_bytes")
        if free_bytes < (needed := self._num_bytes + _SPARE_BYTES):
            raise HostError(
                f"the disk of {host.label} is full, with {size_text(free_bytes)} free in {host.target.directory} "
                f"where {size_text(needed)} are needed: free some space, or name another with --remote-dir"
            )

    def send(self, display: Display) -> None:
        host = self._host
        count_bytes = display.progress(host.label, "copying", self._num_bytes)

        def send_files(wire: Wire) -> None:
            for name in self._sizes:
                files.send(wire, Path(name), count_bytes)

        stored = host.connection.ask(
            "store", WORK, self._listing.folders, list(self._sizes), transfer=send_files
        )
        for name, stamp in zip(self._sizes, stored, strict=True):
            host.record.equal_files[name] = Pair(self._listing.files[name], Stamp(*stamp))
        host.record.before_start = _stamps_on(host)


class Download:
    """The files that have changed on a host since the start. The constructor lists them."""

    def __init__(self, host: Host) -> None:
        self._host = host
        before = host.record.before_start
        self.stamps = {
            name: stamp
            for name, stamp in _stamps_on(host).items()
            if not stamp.is_unchanged_since(before.get(name)) and may_be_result(name)
        }

    def may_replace(self, name: str) -> bool:
        """Returns whether a result's place here is free, or has a file that the host has had in its present form."""
        if not os.path.lexists(name):
            return True
        pair = self._host.record.equal_files.get(name)
        stamp = stamp_of(Path(name))
        return pair is not None and stamp is not None and stamp.is_unchanged_since(pair.here)

    def differing(self, names: Sequence[str]) -> list[str]:
        """Returns those of the files that are missing here, or have another content."""
        here = {name: stamp for name in names if (stamp := stamp_of(Path(name)))}
        return _differing(self._host, names, here, self.stamps)

    def fetch(self, names: Sequence[str], display: Display, *, taken: Container[str] = ()) -> dict[str, Path]:
        """Copies some of the files into the working directory.

        Returns:
            A mapping from the name of each result that was set aside to the path that it got instead. A result is set
            aside if its name is in `taken`, or if its place has a file of the user's.
        """
        host = self._host
        equal_files = host.record.equal_files
        wanted = self.differing(names)
        count_bytes = display.progress(host.label, "fetching", sum(self.stamps[each].size for each in wanted))
        set_aside = {}

        def receive_files(wire: Wire) -> None:
            for name in wanted:
                path = Path(name)
                # The user may save the file while it travels, so it gets its place only afterwards.
                arrived = path.with_name(f"{files.PARTIAL_PREFIX}arrived")
                files.receive(wire, arrived, count_bytes)
                if name in taken or not self.may_replace(name):
                    set_aside[name] = arrived.rename(_free_name_beside(path, host.label))
                    continue
                arrived.replace(path)
                if stamp := stamp_of(path):
                    equal_files[name] = Pair(stamp, self.stamps[name])

        host.connection.ask("load", WORK, wanted, transfer=receive_files)
        return set_aside

    def written_paths(self) -> set[str]:
        """Returns the files, and those of their folders that hold nothing older."""
        older = self._host.record.before_start.keys() - self.stamps.keys()
        return self.stamps.keys() | (_folders_of(self.stamps) - _folders_of(older))


def _folders_of(names: Iterable[str]) -> set[str]:
    return {str(folder) for each in names for folder in Path(each).parents} - {os.curdir}


def _free_name_beside(path: Path, label: str) -> Path:
    endings = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    names = (path.with_name(f"{path.name}.from-{label}{each}") for each in endings)
    return next(each for each in names if not os.path.lexists(each))


def _stamps_on(host: Host) -> dict[str, Stamp]:
    return msgspec.convert(host.connection.ask("stamps", WORK), dict[str, Stamp])


def _differing(
    host: Host, names: Sequence[str], here: Mapping[str, Stamp], there: Mapping[str, Stamp]
) -> list[str]:
    """Returns the files whose two sides differ, and notes the others as equal."""
    equal = host.record.equal_files
    pairs = {each: Pair(here[each], there[each]) for each in names if each in here and each in there}
    unsure = [
        name for name, pair in pairs.items() if pair != equal.get(name) and pair.here.size == pair.there.size
    ]
    own: list[str] = []
    # Both sides read their files at the same time.
    its = host.connection.ask(
        "digests", WORK, unsure, transfer=lambda _: own.extend(files.digest_of(Path(each)) for each in unsure)
    )
    for name, own_digest, its_digest in zip(unsure, own, its, strict=True):
        if own_digest == its_digest:
            equal[name] = pairs[name]
    return [each for each in names if each not in pairs or pairs[each] != equal.get(each)]


def largest_entries(sizes: Mapping[str, int]) -> str:
    """Names the largest files and folders at the top of the working directory, as in "data/ (3.1 GB) and 2 more"."""
    totals: Counter[str] = Counter()
    for name, size in sizes.items():
        top, slash, _ = name.partition("/")
        totals[top + slash] += size
    words = [f"{name} ({size_text(size)})" for name, size in totals.most_common(_NUM_NAMED)]
    if len(totals) > _NUM_NAMED:
        words.append(f"{len(totals) - _NUM_NAMED} more")
    return listed(words, "and")
