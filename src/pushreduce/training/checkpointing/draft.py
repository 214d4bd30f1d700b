"""A checkpoint while it is written: each rank its own files, in a thread, and who is last makes it visible.

Owns what one rank does to the directory, without a word to the others, who may be training: that all have written is
seen by the seal of each, which is there only when its state is on disk. Knows no communicator; what ranks agree on is
`checkpoint.py`'s.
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
from pushreduce.settings.atomic_file import sync_directory
from pushreduce.training.checkpointing.names import complete_checkpoints
from pushreduce.training.checkpointing.verified_files import save_state, write_sealed_json

MANIFEST = "manifest.json"
_FAILED = "failed"
"""In a draft: a rank could not write its part."""


class CheckpointError(AgreedError):
    """A checkpoint cannot be saved, or none can be restored: one line, with the remedy."""


def seal_of(state: Path) -> Path:
    """Where the SHA-256 and size of the file `state` are kept."""
    return state.with_suffix(".json")


@dataclass(frozen=True)
class Draft:
    """A checkpoint that nobody sees yet."""

    temporary: Path
    final: Path
    """Where it will be."""
    num_ranks: int
    keep: int
    """Complete checkpoints that are kept, this one included."""
    mark: str
    """In the manifest and in every seal: files of different checkpoints do not make one."""

    @classmethod
    def begin(cls, directory: Path, step: int, *, num_ranks: int, keep: int) -> Draft:
        """Makes the directory to write to. On one rank; CheckpointError where it cannot be made."""
        try:
            # Not what it lies in: where a run has vanished, half of one is no help.
            directory.mkdir(exist_ok=True)
            names = complete_checkpoints(directory)
            number = int(names[-1].split("-")[0]) + 1 if names else 1
            final = directory / f"{number:04}-step-{step}"
            temporary = directory / f".tmp-{final.name}"
            if temporary.exists():
                shutil.rmtree(temporary)
            temporary.mkdir()
        except OSError as error:
            raise cannot_save(0, directory, error) from error
        return cls(temporary, final, num_ranks, keep, mark=secrets.token_hex(8))

    def write(self, rank: int, states: Mapping[str, dict[str, Any]], manifest: dict[str, Any] | None) -> bool:
        """Writes the files of `rank`, and publishes the checkpoint if no other rank's are missing.

        Args:
            states: by file name without ending; that of the rank itself last, since others wait for its seal.
            manifest: on one rank.

        Returns:
            Whether this rank has published it.

        Raises:
            CheckpointError: a file cannot be written, or an old checkpoint not be removed.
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
                # On disk before it has its name: from then on another rank may move the directory.
                os.replace(unfinished, seal_of(self.temporary / name))
        except OSError as error:
            with suppress(OSError):  # room for what else is written, until `discard`
                (self.temporary / name).unlink(missing_ok=True)
                (self.temporary / _FAILED).touch()
            # Whoever keeps the error would keep the state, too: a copy as large as the model and its optimizer.
            clear_frames(error.__traceback__)
            states = state = {}
            raise cannot_save(rank, self.final / name, error) from error
        if not all(seal_of(self.temporary / f"rank{each}.pt").exists() for each in range(self.num_ranks)):
            return False
        try:
            self.publish()
        except FileNotFoundError:  # two were last, and the other was faster
            return False
        except OSError as error:
            raise cannot_save(rank, self.final, error) from error
        self._remove_old_ones()
        return True

    @property
    def is_decided(self) -> bool:
        """Whether it is complete, or a rank has said that it will never be."""
        return self.final.is_dir() or (self.temporary / _FAILED).exists()

    def publish(self) -> None:
        """Makes it visible; OSError as from any renaming."""
        sync_directory(self.temporary)
        os.replace(self.temporary, self.final)
        sync_directory(self.final.parent)

    def discard(self) -> None:
        """Removes what has been written. What cannot be removed now is invisible, and goes when the run is resumed."""
        shutil.rmtree(self.temporary, ignore_errors=True)

    def _remove_old_ones(self) -> None:
        directory = self.final.parent
        for name in complete_checkpoints(directory)[: -self.keep]:
            # Out of sight first: a removal that is interrupted must not leave half a checkpoint visible.
            doomed = directory / f".tmp-{name}"
            try:
                os.replace(directory / name, doomed)
                shutil.rmtree(doomed)
            except OSError as error:
                raise CheckpointError(
                    f"old checkpoint {directory / name} cannot be removed ({error.strerror}): "
                    f"remove it by hand, or raise --keep-checkpoints"
                ) from error


def cannot_save(rank: int, path: Path, error: OSError) -> CheckpointError:
    return CheckpointError(
        f"rank {rank} cannot save {path} ({error.strerror}): put that right, then add --resume; the earlier "
        "checkpoints are intact"
    )
