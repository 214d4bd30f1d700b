"""A checkpoint that is still being written.

Each rank writes its own files in a thread, and the last rank to finish makes the checkpoint visible. The ranks may be
training meanwhile, so this module does not communicate. Instead, each rank writes a checksum file (its "seal") once its
state is on disk, and the checkpoint is complete when all seals exist. `checkpoint.py` has the collective operations.
"""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from traceback import clear_frames
from typing import Any

from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.research.training.checkpointing.names import complete_checkpoints
from pushreduce.research.training.checkpointing.verified_files import save_state, write_sealed_json
from pushreduce.settings.atomic_file import sync_directory
from pushreduce.settings.format_version import Content, Migrations, check_format, migrate, with_format

MANIFEST = "manifest.json"
CONSENSUS = "consensus.pt"
_FAILED = "failed"
"""The name of a marker file that a rank creates in the draft if it cannot write its part."""


class CheckpointError(AgreedError):
    """A checkpoint cannot be saved, or none can be restored. The message is one line and includes the remedy."""


def checksum_path(state: Path) -> Path:
    """Returns the path of the file that holds the SHA-256 and size of the file `state`."""
    return state.with_suffix(".json")


@dataclass(frozen=True)
class Draft:
    """A checkpoint in a temporary directory, where a resuming run does not look for it."""

    temporary: Path
    final: Path
    """The path of the checkpoint once it is complete."""
    num_ranks: int
    keep: int
    """The number of complete checkpoints to keep, including this one."""
    mark: str
    """A random ID stored in the manifest and in every seal, which exposes files mixed from different checkpoints."""

    @classmethod
    def begin(cls, directory: Path, step: int, *, num_ranks: int, keep: int) -> Draft:
        """Creates the temporary directory, or raises `CheckpointError`. Call it on one rank only."""
        try:
            names = complete_checkpoints(directory) if directory.exists() else []
        except OSError as error:
            raise cannot_save(0, directory, error) from error
        number = int(names[-1].split("-")[0]) + 1 if names else 1
        draft = cls.named(directory, number, step, num_ranks, keep, secrets.token_hex(8))
        draft.create(0)
        return draft

    @classmethod
    def named(cls, directory: Path, number: int, step: int, num_ranks: int, keep: int, mark: str) -> Draft:
        """Returns the draft of the checkpoint with this number, without touching the disk."""
        name = f"{number:04}-step-{step}"
        return cls(directory / f".tmp-{name}", directory / name, num_ranks, keep, mark)

    def create(self, rank: int) -> None:
        """Creates the empty temporary directory, or raises `CheckpointError`."""
        try:
            # Do not create the parents. If the run directory has been deleted, a checkpoint without it is useless.
            self.temporary.parent.mkdir(exist_ok=True)
            if self.temporary.exists():
                shutil.rmtree(self.temporary)
            self.temporary.mkdir()
        except OSError as error:
            raise cannot_save(rank, self.temporary.parent, error) from error

    def write(self, rank: int, states: Mapping[str, dict[str, Any]], manifest: dict[str, Any] | None) -> bool:
        """Writes the files of `rank`, and publishes the checkpoint if all other ranks have written theirs.

        Args:
            states: The states by file name without the extension. The rank's own state must come last, because its seal
                tells the other ranks that this rank has finished.
            manifest: The manifest on one rank, and None on the others.

        Returns:
            Whether this rank published the checkpoint.

        Raises:
            CheckpointError: A file cannot be written, or an old checkpoint cannot be removed.
        """
        name = MANIFEST
        try:
            if manifest is not None:
                write_sealed_json(self.temporary / name, {"mark": self.mark, **manifest})
            for stem, state in states.items():
                name = f"{stem}.pt"
                record = save_state(self.temporary / name, state)
                unfinished = self.temporary / f".tmp-{stem}.json"
                write_sealed_json(unfinished, {"mark": self.mark, **record})
                # Rename the seal only once it is on disk, because another rank may then move the directory at any time.
                os.replace(unfinished, checksum_path(self.temporary / name))
        except OSError as error:
            with suppress(OSError):  # Free space for other output until `discard` runs.
                (self.temporary / name).unlink(missing_ok=True)
                (self.temporary / _FAILED).touch()
            # The traceback would otherwise keep the state alive, which is as large as the model and its optimizer
            # state.
            clear_frames(error.__traceback__)
            states = state = {}
            raise cannot_save(rank, self.final / name, error) from error
        return self._publish_if_complete(rank)

    def _publish_if_complete(self, rank: int) -> bool:
        seals = {checksum_path(Path(f"rank{other_rank}.pt")).name for other_rank in range(self.num_ranks)}
        try:
            # One request to the file system serves for all ranks.
            if not seals.issubset(os.listdir(self.temporary)):
                return False
            self.publish()
        except FileNotFoundError:  # Two ranks finished together, and the other one published first.
            return False
        except OSError as error:
            raise cannot_save(rank, self.final, error) from error
        try:
            self.remove_old_ones()
        except OSError as error:  # The directory itself has gone.
            raise cannot_save(rank, self.final, error) from error
        return True

    @property
    def is_decided(self) -> bool:
        """Whether the checkpoint is complete or a rank has marked it as failed."""
        return self.final.is_dir() or (self.temporary / _FAILED).exists()

    def publish(self) -> None:
        """Makes the checkpoint visible by renaming its directory. Raises OSError if that fails."""
        sync_directory(self.temporary)
        os.replace(self.temporary, self.final)
        sync_directory(self.final.parent)

    def discard(self) -> None:
        """Removes the draft. Files that cannot be removed stay hidden and are removed when the run is resumed."""
        shutil.rmtree(self.temporary, ignore_errors=True)

    def remove_old_ones(self) -> None:
        """Removes all but the newest `keep` checkpoints, or raises `CheckpointError`."""
        directory = self.final.parent
        for name in complete_checkpoints(directory)[: -self.keep]:
            # Hide the checkpoint first, so that an interrupted removal does not leave half of it visible.
            hidden = directory / f".tmp-{name}"
            try:
                os.replace(directory / name, hidden)
                shutil.rmtree(hidden)
            except OSError as error:
                raise CheckpointError(
                    f"old checkpoint {directory / name} cannot be removed ({error.strerror}): "
                    f"remove it by hand, or raise --keep-checkpoints"
                ) from error


def cannot_save(rank: int, path: Path, error: OSError) -> CheckpointError:
    return CheckpointError(
        f"rank {rank} cannot save {path} ({error.strerror}): fix the problem, then rerun with --resume "
        "(the earlier checkpoints are intact)"
    )


def migrate_manifest(manifest: Content, source: object) -> Content:
    """Returns the manifest in the current format.

    A manifest of format 1 keeps its key "files", which holds the checksums that later formats store in separate files.

    Raises:
        FormatError: the format is too new.
    """
    version = check_format(manifest, source, unversioned=2 if "mark" in manifest else 1)
    return with_format(migrate(manifest, version, _MANIFEST_MIGRATIONS))


def _manifest_from_format_1(manifest: Content) -> Content:
    if "worker_of_rank" in manifest:
        return manifest
    return {**manifest, "worker_of_rank": list(range(manifest["num_ranks"]))}


def _manifest_from_format_2(manifest: Content) -> Content:
    """Fills in two entries that format 3 requires. A run that lacks them had no option to change them."""
    facts = {"channels_last": False, "decay_norms_and_biases": True, **manifest["facts"]}
    return {**manifest, "facts": facts}


_MANIFEST_MIGRATIONS: Migrations = {1: _manifest_from_format_1, 2: _manifest_from_format_2}
