"""The hidden file that tells which run a directory holds, and how recent its copy of that run is.

A run has the file only if it has used several disks, torchrun, or different paths to its data.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from pushreduce.research.training.checkpointing.draft import MANIFEST
from pushreduce.research.training.checkpointing.verified_files import read_sealed_json, write_sealed_json

IDENTITY = ".run.json"
SETTINGS = "settings.yaml"


@dataclass(frozen=True)
class RunIdentity:
    """The content of the file."""

    run: str
    """An ID that all copies of the run share."""
    generation: int = 0
    """Counts the starts of the run. A host that has missed a start has a lower number than the others."""
    is_replicated: bool = False
    """Whether the run has ever used several disks, so that a disk may hold only part of a checkpoint."""
    has_checkpoints: bool = False
    """Whether the run had a checkpoint when it was last started. If so, it must not start from the beginning."""
    torchrun_jobs: tuple[str, ...] = ()
    """The results of `launchers.torchrun_job` on all ranks that have taken part."""
    data_dirs: dict[str, str | None] = field(default_factory=dict)
    """The --data-dir of each host by name, if the hosts have ever differed. The settings hold only that of rank 0."""

    def write(self, directory: Path) -> None:
        write_sealed_json(directory / IDENTITY, asdict(self))


def read_identity(directory: Path) -> RunIdentity | None:
    """Returns the identity that is stored in `directory`, or None if there is none.

    Raises:
        ValueError: The file is damaged.
    """
    path = directory / IDENTITY
    if not path.exists():
        return None
    content, damage = read_sealed_json(path)
    if content is None:
        raise ValueError(f"{damage}: copy the file from another host of the run, or remove {directory} here")
    return RunIdentity(**{**content, "torchrun_jobs": tuple(content["torchrun_jobs"])})


def next_identity(
    held: Sequence[RunIdentity],
    jobs: Iterable[str],
    data_dirs: Mapping[str, str | None],
    *,
    is_replicated: bool,
) -> RunIdentity:
    """Returns the identity for the next start of a run, given those on all disks. Without any, the run is new."""
    earlier = max(held, key=lambda identity: identity.generation).data_dirs if held else {}
    return RunIdentity(
        run=held[0].run if held else secrets.token_hex(8),
        generation=1 + max((identity.generation for identity in held), default=0),
        is_replicated=is_replicated or any(identity.is_replicated for identity in held),
        has_checkpoints=any(identity.has_checkpoints for identity in held),
        torchrun_jobs=tuple(sorted({*jobs, *(job for identity in held for job in identity.torchrun_jobs)})),
        data_dirs={**earlier, **data_dirs} if earlier or len(set(data_dirs.values())) > 1 else {},
    )


def identity_of_held_run(directory: Path) -> RunIdentity | None:
    """Returns the identity of the run in `directory`, or None if it holds no run.

    A run without the file is identified by its settings and checkpoints, so that copies made by hand match.
    """
    files = [*directory.glob(SETTINGS), *sorted(directory.glob(f"checkpoints/[0-9]*/{MANIFEST}"))]
    if not files:
        return None
    if (stored := read_identity(directory)) is not None:
        return stored
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in files))
    return RunIdentity(digest.hexdigest()[:16])
