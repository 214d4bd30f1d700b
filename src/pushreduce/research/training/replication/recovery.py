"""Finds the newest checkpoint that can be assembled from the disks of a job, and gives each disk its part.

Any disk may be empty, may have belonged to other ranks, or may have missed some starts of the run. Files are therefore
matched by the random mark of their checkpoint and never by its name. Unfinished checkpoints count as sources too, since
a file's seal proves that the file is complete.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import shutil
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.file_exchange import FileExchange, inside
from pushreduce.research.training.checkpointing.draft import (
    CONSENSUS,
    MANIFEST,
    checksum_path,
    migrate_manifest,
)
from pushreduce.research.training.checkpointing.verified_files import (
    find_file_damage,
    read_sealed_json,
    write_sealed_json,
)
from pushreduce.research.training.replication.disks import Disks
from pushreduce.settings.atomic_file import atomic_file, sync_directory

logger = logging.getLogger(__name__)

_FOLDER = re.compile(r"(?:\.tmp-)?(([0-9]{4,})-step-[0-9]+)")
_STATE = re.compile(r"(?:consensus|rank[0-9]+)\.pt")
PREVIOUS = "previous"
"""The manifest's entry for the mark of the last checkpoint that had reached all disks when this one was begun."""
HAS_COPIES = "has_copies"
"""The manifest's entry for whether the ranks' states were copied to a second disk. Earlier releases always did."""
Seal = dict[str, Any]


@dataclass(frozen=True)
class CheckpointFiles:
    """The files of one checkpoint that one disk holds."""

    folder: str
    name: str
    """The checkpoint's name. The folder has a prefix if the checkpoint is unfinished on this disk."""
    number: int
    mark: str | None
    generation: int | None
    """The start of the run that wrote the checkpoint, or None if this part has no intact manifest."""
    seals: dict[str, Seal]
    """The SHA-256 and size of each state file that was written completely."""

    @property
    def order(self) -> tuple[int, int]:
        """Sorts checkpoints from old to new. One that a later start has written is newer, whatever its number."""
        return self.generation or 0, self.number


@dataclass(frozen=True)
class Found:
    """A checkpoint whose manifest and consensus model are intact on some disk."""

    part: CheckpointFiles
    manifest: dict[str, Any]
    """The manifest in the current format."""
    sources: dict[str, dict[int, CheckpointFiles]]
    """Maps each state file to the disks on which it is intact."""
    has_own_states: bool
    """Whether the job has the checkpoint's layout, and the state of every rank is intact."""
    stand_ins: tuple[int, ...] = ()
    """For each rank, the rank whose state it can load. It is empty if the layout differs or too much is lost."""

    @property
    def has_copies(self) -> bool:
        return bool(self.manifest.get(HAS_COPIES, True))

    def states_needed(self, disks: Disks, leader: int) -> list[str]:
        """Returns the state files that a disk must have before the job resumes."""
        if self.has_own_states:
            return states_kept(disks, leader, with_copies=self.has_copies)
        loaded = {
            other for other, own in zip(self.stand_ins, disks.leader_of_rank, strict=False) if own == leader
        }
        if self.stand_ins or leader != 0:
            return [CONSENSUS, *(f"rank{rank}.pt" for rank in sorted(loaded))]
        # Rank 0 gives all ranks one earlier rank's optimizer state, which its disk may have to fetch.
        states = [name for name in self.sources if name != CONSENSUS]
        return [CONSENSUS, *sorted(states, key=lambda name: 0 not in self.sources[name])[:1]]

    def follows(self, older: CheckpointFiles) -> bool:
        """Returns whether `older` is from the same start of the run, or is the checkpoint that this one continued."""
        return older.generation == self.part.generation or older.mark == self.manifest.get(
            PREVIOUS, older.mark
        )


def read_parts(directory: Path) -> list[CheckpointFiles]:
    """Returns what the directory of checkpoints holds. The state files are not read."""
    parts = []
    for folder in sorted(directory.glob("*")):
        if (match := _FOLDER.fullmatch(folder.name)) is None:
            continue
        manifest, _ = read_sealed_json(folder / MANIFEST)
        mark: str | None
        if manifest is not None and "files" in manifest:  # Format 1 had no marks, and no separate seals.
            mark = hashlib.sha256(json.dumps(manifest, sort_keys=True).encode()).hexdigest()[:16]
            seals = {name: {**seal, "mark": mark} for name, seal in manifest["files"].items()}
        else:
            read = {path.name: read_sealed_json(checksum_path(path))[0] for path in folder.glob("*.pt")}
            seals = {name: seal for name, seal in read.items() if seal is not None}
            mark = (manifest or next(iter(seals.values()), {})).get("mark")
        seals = {
            name: seal for name, seal in seals.items() if seal["mark"] == mark and _STATE.fullmatch(name)
        }
        generation = None if manifest is None else manifest.get("generation", 0)
        parts.append(CheckpointFiles(folder.name, match[1], int(match[2]), mark, generation, seals))
    return parts


def states_kept(disks: Disks, leader: int, *, with_copies: bool = True) -> list[str]:
    """Returns the state files that a disk keeps of a checkpoint. The consensus model is first, as it suffices alone."""
    ranks = (
        rank
        for rank, own in enumerate(disks.leader_of_rank)
        if (disks.keeps(leader, rank) if with_copies else own == leader)
    )
    return [CONSENSUS, *(f"rank{rank}.pt" for rank in ranks)]


def _stand_ins(worker_of_rank: Sequence[int], surviving: Sequence[int]) -> tuple[int, ...]:
    """Returns the rank whose state each rank loads, or nothing if no state with an optimizer has survived.

    If hosts are the workers, only the first rank of each runs its optimizer.
    """
    are_first = [worker_of_rank.index(worker) == rank for rank, worker in enumerate(worker_of_rank)]
    first = next((rank for rank in surviving if are_first[rank]), None)
    if first is None:
        return ()
    other = next((rank for rank in surviving if not are_first[rank]), first)
    return tuple(
        rank if rank in surviving else first if is_first else other for rank, is_first in enumerate(are_first)
    )


def store_state(path: Path, chunks: Iterable[bytes], seal: Seal) -> None:
    """Writes a state file that arrives from another disk, verifies it, and then writes its seal.

    Raises:
        OSError: The file cannot be written, or it does not match the seal.
    """
    digest = hashlib.sha256()
    with atomic_file(path) as file:
        for chunk in chunks:
            digest.update(chunk)
            file.write(chunk)
        if digest.hexdigest() != seal["sha256"]:
            raise OSError(0, "the copy does not match its SHA-256", str(path))
    write_sealed_json(checksum_path(path), seal)


class Recovery:
    """The checkpoints on all disks of a job. The constructor and all methods are collective, and raise AgreedError."""

    def __init__(
        self, directory: Path, communicator: Communicator, disks: Disks, exchange: FileExchange | None
    ) -> None:
        self._directory = directory
        self._communicator = communicator
        self._disks = disks
        self._exchange = exchange
        self._is_leader = communicator.rank in disks.leaders
        self._parts_of = agree(communicator, lambda: read_parts(directory) if self._is_leader else [])
        self.parts = [part for parts in self._parts_of for part in parts]

    def find_newest(self, worker_of_rank: Sequence[int]) -> Found | None:
        """Returns the newest checkpoint with a consensus model, or a recent one that also has all ranks' states."""
        described = {part.mark: part for part in self.parts if part.generation is not None}
        incomplete: list[Found] = []
        for part in sorted(described.values(), key=lambda part: part.order, reverse=True):
            if incomplete and not incomplete[-1].follows(part):
                continue  # A returning host may hold a complete checkpoint from long ago.
            found = self._inspect(part, worker_of_rank)
            if CONSENSUS not in found.sources:
                self._warn("no host has an intact %s of checkpoint %s: skipping it", CONSENSUS, part.name)
            elif found.manifest["worker_of_rank"] != list(worker_of_rank):
                if not incomplete:
                    return found
                break  # This checkpoint offers only a consensus model too, and an older one.
            elif not found.has_own_states and found.stand_ins and not found.has_copies:
                incomplete.append(found)
                break  # An exact resume from an older checkpoint is not worth the steps since then.
            elif found.has_own_states:
                for candidate in incomplete:
                    self._warn(
                        "the state of a rank is missing from checkpoint %s: skipping it", candidate.part.name
                    )
                return found
            else:
                incomplete.append(found)
        if not incomplete:
            return None
        if usable := [candidate for candidate in incomplete if candidate.stand_ins]:
            return usable[0]
        self._warn(
            "the state of a rank is missing from every recent checkpoint, so only a consensus model can be used"
        )
        return incomplete[0]

    def distribute(self, found: Found) -> Path:
        """Gives every disk the files that it keeps of the checkpoint, and returns the checkpoint's local path."""
        name = found.part.name
        holder = next(
            (leader, part)
            for leader, parts in enumerate(self._parts_of)
            for part in parts
            if part.mark == found.part.mark and part.generation is not None
        )
        own = self._own_part(found.part)
        folder = inside(self._directory, own.folder if own else f".tmp-{name}")
        set_aside = agree(self._communicator, lambda: self._make_room(found.part) if self._is_leader else [])
        for rank, names in enumerate(set_aside):
            for kept_name in names:
                self._warn(
                    "rank %d holds a checkpoint that the run did not continue from: kept as %s",
                    rank,
                    kept_name,
                )
        agree(self._communicator, partial(self._fetch, found, folder, *holder))
        # Folders are renamed and removed only now, because other disks were reading them.
        agree(self._communicator, partial(self._publish, folder, name))
        return inside(self._directory, name)

    def _own_part(self, wanted: CheckpointFiles) -> CheckpointFiles | None:
        own = self._parts_of[self._communicator.rank]
        return next((part for part in own if part.mark == wanted.mark), None)

    def _inspect(self, wanted: CheckpointFiles, worker_of_rank: Sequence[int]) -> Found:
        own = self._own_part(wanted)

        def read_manifest() -> dict[str, Any] | None:
            if not any(part is wanted for part in self._parts_of[self._communicator.rank]):
                return None
            path = self._directory / wanted.folder / MANIFEST
            content, damage = read_sealed_json(path)
            if content is None:
                raise ValueError(f"{damage}: make sure that nothing else changes the run directory")
            return migrate_manifest(content, path)

        manifest = next(filter(None, agree(self._communicator, read_manifest)))
        same_layout = manifest["worker_of_rank"] == list(worker_of_rank)

        def verify() -> tuple[CheckpointFiles | None, dict[str, str | None]]:
            if own is None:
                return None, {}
            names = [f"rank{rank}.pt" for rank in range(len(manifest["worker_of_rank"]))]
            first = next((name for name in names if name in own.seals), None)
            needed = [name for name in own.seals if same_layout or name in (CONSENSUS, first)]
            folder = self._directory / own.folder
            return own, {name: find_file_damage(folder / name, own.seals[name]) for name in needed}

        sources: dict[str, dict[int, CheckpointFiles]] = {}
        for leader, (part, damage_of) in enumerate(agree(self._communicator, verify)):
            for name, damage in damage_of.items():
                assert part is not None
                if damage is None:
                    sources.setdefault(name, {})[leader] = part
                else:
                    self._warn("%s on rank %d: this copy is not used", damage, leader)
        has_all = same_layout and all(name in sources for name in states_kept(self._disks, 0))
        surviving = [rank for rank in range(len(worker_of_rank)) if f"rank{rank}.pt" in sources]
        return Found(
            wanted, manifest, sources, has_all, _stand_ins(worker_of_rank, surviving) if same_layout else ()
        )

    def _make_room(self, chosen: CheckpointFiles) -> list[str]:
        """Moves the checkpoints of an abandoned history out of the way, and returns their new names."""
        set_aside = []
        for part in self._parts_of[self._communicator.rank]:
            is_abandoned = part.order[0] < chosen.order[0] and part.number >= chosen.number
            if part.mark == chosen.mark or not (is_abandoned or part.name == chosen.name):
                continue
            if part.folder == part.name:
                set_aside.append(f"abandoned-{part.name}-{part.mark}")
                os.replace(self._directory / part.folder, self._directory / set_aside[-1])
            else:
                shutil.rmtree(self._directory / part.folder)
        return set_aside

    def _fetch(
        self, found: Found, folder: Path, manifest_source: int, manifest_part: CheckpointFiles
    ) -> None:
        if self._exchange is None:
            return
        rank = self._communicator.rank
        own = self._own_part(found.part)
        folder.mkdir(parents=True, exist_ok=True)
        if own is None or own.generation is None:
            with atomic_file(folder / MANIFEST) as file:
                name = f"{self._directory.name}/{manifest_part.folder}/{MANIFEST}"
                file.writelines(self._exchange.read(manifest_source, [name]))
        for name in found.states_needed(self._disks, rank):
            sources = found.sources[name]
            if rank not in sources:
                source = list(sources)[rank % len(sources)]  # This spreads the load over the sources.
                part = sources[source]
                chunks = self._exchange.read(source, [f"{self._directory.name}/{part.folder}/{name}"])
                store_state(folder / name, chunks, part.seals[name])

    def _publish(self, folder: Path, name: str) -> None:
        if not self._is_leader:
            return
        for unfinished in folder.glob(".tmp-*"):
            unfinished.unlink()
        os.replace(folder, inside(self._directory, name))
        sync_directory(self._directory)
        remove_unfinished(self._directory)

    def _warn(self, message: str, *values: object) -> None:
        if self._communicator.rank == 0:
            logger.warning(message, *values)


def remove_unfinished(directory: Path) -> None:
    """Removes the unfinished checkpoints in `directory`."""
    for leftover in directory.glob(".tmp-*"):
        shutil.rmtree(leftover)
