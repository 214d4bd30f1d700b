"""Copies a run's records between disks. The records are all its files other than checkpoints.

Rank 0 writes the common records, such as the settings, the log and its own metrics, and every disk keeps them. The
metrics and traces of the other ranks are kept where `Disks.keeps` says. Other programs' files are left alone.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.file_exchange import (
    FileExchange,
    Listing,
    digest_of_start,
    inside,
    list_files,
)
from pushreduce.research.training.replication.disks import Disks
from pushreduce.research.training.replication.run_identity import SETTINGS
from pushreduce.settings.atomic_file import atomic_file

_FOLDERS = (".", "tensorboard", "profile")
_EVENTS = "tensorboard/events.out.tfevents."
_IN_FOLDER = re.compile(rf"({re.escape(_EVENTS)}|profile/[^./])[^/]*")
_OF_RANK = re.compile(r"(?:metrics|trace|trace\.final)\.rank([0-9]+)\.(?:jsonl|pt)")


class Records:
    """The records on this rank's disk.

    Args:
        exchange: The exchange of a rank that leads one of several disks. It is None on all other ranks.
        common_names: The names of the files that rank 0 writes directly into the run directory.
    """

    def __init__(
        self,
        directory: Path,
        communicator: Communicator,
        disks: Disks,
        exchange: FileExchange | None,
        common_names: Collection[str],
    ) -> None:
        self._directory = directory
        self._communicator = communicator
        self._disks = disks
        self._exchange = exchange
        self.common_names = set(common_names)
        self._copied: Listing = {}  # The state of each original when it was last copied.

    def update(self) -> None:
        """Copies what the other disks have written since the last call. It is not collective, and raises OSError."""
        if self._exchange is None:
            return
        rank = self._communicator.rank
        leader_of_rank = dict(enumerate(self._disks.leader_of_rank))
        for source in self._disks.leaders[1:] if rank == 0 else [0]:
            listing = self._exchange.listing(source, _FOLDERS)
            self._copy_all(source, listing, lambda _, writer: leader_of_rank.get(writer))

    def recover(self, recency: tuple[int, ...] | None) -> None:
        """Gives every disk the most recent copies of the records that it keeps, and removes the others.

        It is collective, and no rank may have opened a record yet.

        Args:
            recency: Orders the disks by how recent their copies of the run are. It is None if this disk has no copy.

        Raises:
            AgreedError: A file cannot be copied.
        """

        def describe() -> tuple[tuple[int, ...], Listing] | None:
            if self._exchange is None or recency is None:
                return None
            return recency, self._own_listing()

        described = agree(self._communicator, describe)
        offers = {leader: offer for leader, offer in enumerate(described) if offer is not None}
        agree(self._communicator, partial(self._take_best, offers))
        # Files are removed only now, because other disks may have needed them.
        agree(self._communicator, self._remove_unkept)
        self._copied.clear()  # The files now have other sources.

    def _take_best(self, offers: dict[int, tuple[tuple[int, ...], Listing]]) -> None:
        if self._exchange is None:
            return

        def best(name: str) -> int:
            """Returns the disk with the best copy. Among equally recent copies, the original is the longest."""

            def quality(leader: int) -> tuple[bool, tuple[int, ...], int]:
                recency, listing = offers[leader]
                return name in listing, recency, listing.get(name, [0])[0]

            return max(offers, key=quality)

        # The common records come from a single disk, because TensorBoard's files are renamed at every start.
        common = best("metrics.rank0.jsonl")
        for source, (_, listing) in offers.items():
            if source != self._communicator.rank:
                self._copy_all(source, listing, lambda name, writer: best(name) if writer else common)

    def _copy_all(self, source: int, listing: Listing, source_of: Callable[[str, int], int | None]) -> None:
        """Copies those records of `source` that this disk keeps, and for which `source_of(name, writer)` names it."""
        wanted = {
            name: state
            for name, state in listing.items()
            if (writer := self._writer(name)) is not None
            if self._keeps(writer) and source_of(name, writer) == source
        }
        # The settings come first, because they mark the directory as holding a run.
        for name in sorted(wanted, key=lambda name: name != SETTINGS):
            if self._copied.get(name) != wanted[name]:
                self._copy(source, name, wanted[name][0])
                self._copied[name] = wanted[name]
        if SETTINGS in wanted:  # TensorBoard would show the events of a renamed file twice.
            for name in list_files(self._directory, ["tensorboard"]).keys() - wanted.keys():
                if name.startswith(_EVENTS):
                    (self._directory / name).unlink()

    def _copy(self, source: int, name: str, num_bytes: int) -> None:
        """Makes the local file equal to the source's. If it is the start of that file, only the rest is sent."""
        assert self._exchange is not None
        path = inside(self._directory, name)
        path.parent.mkdir(exist_ok=True)
        have = path.stat().st_size if path.exists() else 0
        is_start = 0 < have <= num_bytes and (
            digest_of_start(path, have) == self._exchange.digest_of_start(source, name, have)
        )
        with path.open("ab") if is_start else atomic_file(path) as file:
            file.writelines(self._exchange.read(source, [name], have if is_start else 0))

    def _remove_unkept(self) -> None:
        """Removes the records that other disks now keep. Later, they would be mistaken for recent copies."""
        if self._exchange is not None:
            for name in self._own_listing():
                if not self._keeps(self._writer(name) or 0):
                    (self._directory / name).unlink()

    def _own_listing(self) -> Listing:
        listing = list_files(self._directory, _FOLDERS)
        return {name: state for name, state in listing.items() if self._writer(name) is not None}

    def _keeps(self, writer: int) -> bool:
        return writer == 0 or self._disks.keeps(self._communicator.rank, writer)

    def _writer(self, name: str) -> int | None:
        """Returns the rank that writes the file, or None if the file is not a record."""
        if name in self.common_names or _IN_FOLDER.fullmatch(name):
            return 0
        match = _OF_RANK.fullmatch(name)
        return int(match[1]) if match else None
