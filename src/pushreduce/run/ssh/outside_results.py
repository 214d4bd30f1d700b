"""Fetches what a script has written outside the working directory into a folder for each host."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from rich.filesize import decimal

from pushreduce.run.directory import places
from pushreduce.run.directory.entries import remove
from pushreduce.run.directory.ignore_file import is_left_out_by_default
from pushreduce.run.ssh.copying import equal_copies
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper import files
from pushreduce.run.ssh.helper.files import Stamp, stamp_of
from pushreduce.run.ssh.helper.server import WORK
from pushreduce.run.ssh.helper.wire import Wire
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.ledger import Ledger, Start
from pushreduce.run.ssh.selection import Selection
from pushreduce.settings.error_text import listed_up_to

_NUM_NAMED = 5


class OutsideFile(NamedTuple):
    """A file that the script has written."""

    stamp: Stamp
    common_name: str
    """Its path from the home or the working directory if it is near one, which is the same on all hosts."""


class OutsideFiles(msgspec.Struct, frozen=True):
    """What a helper knows about the files outside the working directory, without caches and temporary files."""

    files: dict[str, OutsideFile]
    """The script's files by their absolute paths."""
    doubtful: list[str]
    """The files that have changed near them, and that the script or another program may have written."""
    is_complete: bool
    """Whether the script's processes could note all their writes."""


class OutsideResults:
    """One fetch of the outside files of some hosts. The constructor lists them."""

    def __init__(
        self,
        hosts: Sequence[Host],
        start: Start,
        ledger: Ledger,
        selection: Selection,
        display: Display,
        *,
        has_localhost: bool,
    ) -> None:
        self._ledger = ledger
        self._selection = selection
        self._display = display
        self._found = {host: _ask(host, start) for host in hosts}
        self._has_localhost = has_localhost
        self._copies: defaultdict[str, list[Path]] = defaultdict(list)
        """The files here that hold the versions of the hosts so far, by their common names."""

    @property
    def has_files(self) -> bool:
        return any(found.files for found in self._found.values())

    def fetch(self) -> list[str]:
        """Fetches the files in the order of the hosts, and returns the places of those that stay there."""
        return [place for host in self._found for place in (*self._fetch_from(host), *self._unknown_on(host))]

    def _fetch_from(self, host: Host) -> list[str]:
        found = {
            path: file for path, file in self._found[host].files.items() if not is_left_out_by_default(path)
        }
        if not found:
            return []
        folder = places.folder_of_host(host.label)
        names = {path: f"{folder}{path}" for path in found}
        refused = [path for path, name in names.items() if not _may_be_written(path, name)]
        # A host's earlier version here is renewed even if another host's is equal, or it would pass for the new one.
        candidates = {
            path: [Path(name)] if os.path.lexists(name) else self._copies_of(found[path].common_name)
            for path, name in names.items()
            if path not in refused
        }
        stamps = {path: file.stamp for path, file in found.items()}
        present = equal_copies(host, candidates, stamps)
        wanted = sorted(candidates.keys() - present.keys(), key=lambda path: -stamps[path].changed_ns)
        try:
            arrived = self._receive(host, folder, {path: stamps[path] for path in wanted})
        finally:
            self._ledger.save()  # Otherwise the files that have arrived would pass for the user's own.
        for path, copy in (present | arrived).items():
            self._copies[found[path].common_name].append(copy)
        if arrived:
            size = decimal(sum(stamps[path].size for path in arrived))
            self._display.say(
                f"fetched {size} that the script has written outside the working directory on {host.label}. That is "
                f"in {listed_up_to(_NUM_NAMED, _folders_or_files(list(map(str, arrived.values()))))}"
            )
        if others := [str(copy) for copy in present.values() if not copy.is_relative_to(folder)]:
            where = listed_up_to(_NUM_NAMED, _folders_or_files(others))
            self._display.say(
                f"some files of {host.label} are not fetched, because equal ones are in {where}"
            )
        if credentials := [path for path in wanted if path not in arrived]:
            self._display.say(
                f"warning: {host.label} keeps {listed_up_to(_NUM_NAMED, credentials)}, which may hold credentials"
            )
        return [host.place_of(path) for path in (*refused, *credentials)]

    def _copies_of(self, common_name: str) -> list[Path]:
        """Returns the other hosts' versions of a file. That of `localhost` is where its script has written it."""
        own = os.path.expanduser(common_name) if common_name.startswith("~/") else common_name
        has_own = self._has_localhost and os.path.isfile(own) and os.access(own, os.R_OK)
        return [*self._copies[common_name], Path(own)] if has_own else self._copies[common_name]

    def _receive(self, host: Host, folder: Path, stamps: dict[str, Stamp]) -> dict[str, Path]:
        """Copies files into the host's folder, and returns where they are. It keeps none with credentials."""
        if not stamps:
            return {}
        count_bytes = self._display.progress(
            host.label, "fetching", sum(stamp.size for stamp in stamps.values())
        )
        # A file waits here under its own name, which is part of what tells credentials.
        waiting_room = folder / ".arriving"
        arrived = {}

        def receive_files(wire: Wire) -> None:
            for path in stamps:
                waiting = waiting_room / os.path.basename(path)
                files.receive(wire, waiting, count_bytes)
                if not self._selection.may_hold_credentials(str(waiting), stamp_of(waiting)):
                    arrived[path] = self._put(waiting, f"{folder}{path}", host)

        try:
            host.connection.ask("load", WORK, list(stamps), transfer=receive_files)
        finally:
            remove(waiting_room)
        return arrived

    def _put(self, waiting: Path, name: str, host: Host) -> Path:
        """Gives a file its place. It replaces an earlier result, unless the user has edited that."""
        path = Path(name)
        if os.path.lexists(path) and not self._ledger.has_come_from_host(name):
            path = places.free_name_beside(path, host.label)
            self._display.say(f"warning: {name} is kept as it is here, and the job's result is {path}")
        path.parent.mkdir(parents=True, exist_ok=True)
        self._ledger.note_fetched(waiting.replace(path))
        return path

    def _unknown_on(self, host: Host) -> list[str]:
        """Returns the places of the files that are not fetched because their writer is not known."""
        found = self._found[host]
        # On a shared disk, another host's script may be the writer.
        of_others = {path for other in self._found.values() if other is not found for path in other.files}
        doubtful = [path for path in found.doubtful if path not in of_others]
        if doubtful:
            self._display.say(
                f"warning: {host.label} keeps {listed_up_to(_NUM_NAMED, doubtful)}, because either the script or "
                "another program may have written that. Files below the working directory are always fetched"
            )
        unknown = [host.place_of(path) for path in _folders_or_files(doubtful)]
        if not found.is_complete:
            unknown.append(f"any file outside {host.place_of()}, whose disk was too full to note them")
        return unknown


def _ask(host: Host, start: Start) -> OutsideFiles:
    answer = host.connection.ask(
        "written_outside", start.start_id, start.outside_paths, host.record.prepared_ns
    )
    return msgspec.convert(answer, OutsideFiles)


def _may_be_written(path: str, name: str) -> bool:
    """Returns whether a path that a host has named stays within that host's folder, under `name`."""
    return path.startswith("/") and places.may_be_result(name) and places.blocking_folder(name) is None


def _folders_or_files(paths: Sequence[str]) -> list[str]:
    """Returns few paths that cover these files: their highest folders, or a file that is alone below its folder."""
    folders = {Path(path).parent for path in paths}
    groups: defaultdict[Path, list[str]] = defaultdict(list)
    for path in sorted(paths):
        groups[next(folder for folder in reversed(Path(path).parents) if folder in folders)].append(path)
    return [os.path.commonpath(group) for group in groups.values()]
