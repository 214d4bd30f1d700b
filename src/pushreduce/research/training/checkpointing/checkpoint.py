"""Saves and loads checkpoints on all ranks together.

Each checkpoint is a directory that becomes visible only when it is complete. Its files are verified with SHA-256
before they are used.

    checkpoints/0007-step-1200/rank0.pt ... rankN.pt    the state of each rank
                               consensus.pt             the state dict of the consensus model
                               manifest.json            a description of the run, its workers and its model
                               rank0.json ...           the SHA-256 and size of the .pt file of the same name

The leading number counts checkpoints, not steps. If the newest checkpoint is damaged, the run resumes from an earlier
step, and the checkpoints that it then writes must still sort after the damaged one.

`draft.py` writes the files, `verified_files.py` verifies them, and `research/training/run.py` collects a rank's state.
The caller must complete all in-flight communication with `algorithm.finish()` before it saves.
"""

from __future__ import annotations

import logging
import math
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from pushreduce.communication.interface.agreement import agree, agree_with_root, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.checkpointing.draft import (
    CONSENSUS,
    MANIFEST,
    CheckpointError,
    Draft,
    cannot_save,
    checksum_path,
    migrate_manifest,
)
from pushreduce.research.training.checkpointing.names import complete_checkpoints
from pushreduce.research.training.checkpointing.verified_files import (
    copy_state,
    find_file_damage,
    load_state,
    read_sealed_json,
)
from pushreduce.settings.format_version import with_format

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class LoadedCheckpoint:
    """A checkpoint whose files have passed verification. Its tensors are on the CPU."""

    path: Path
    facts: dict[str, Any]
    """The `facts` that were passed to `save`, plus `step`, `num_ranks` and `num_workers`."""
    own_state: dict[str, Any] | None
    """The state that this rank saved, or None if the layout (the ranks and the worker of each) differs."""
    consensus_state: dict[str, Any] | None
    """The consensus model's state dict on every rank if the layout differs, and None otherwise."""
    lost_ranks: tuple[int, ...] = ()
    """The ranks whose states no disk has, if others' can stand in for them. `own_state` is then None."""
    surviving_state: dict[str, Any] | None = None
    """If there are `lost_ranks`, this rank's state or that of a rank that stands in for it."""


def fingerprint(model_state: Mapping[str, Any]) -> dict[str, str]:
    """Maps the name of each tensor in a state dict to its dtype and shape, such as "float32[3, 4]"."""
    return {
        name: f"{str(value.dtype).removeprefix('torch.')}{list(value.shape)}"
        for name, value in model_state.items()
        if isinstance(value, torch.Tensor)
    }


class Checkpoints:
    """The checkpoints of one run.

    All ranks must call the methods together, except for `await_others`, `when_written`, `close` and the properties.
    `replication/checkpoints.py` extends this class to hosts without a shared file system.

    Args:
        directory: A directory on a file system that all ranks share. It is created when needed.
        communicator: The ranks that save and load together.
        keep: The number of complete checkpoints to keep. Older ones are removed after each save.
        worker_of_rank: The worker that each rank belongs to. By default, each rank is its own worker.
    """

    def __init__(
        self,
        directory: Path,
        communicator: Communicator,
        *,
        keep: int,
        worker_of_rank: Sequence[int] | None = None,
    ) -> None:
        assert keep >= 1
        self.worker_of_rank = list(worker_of_rank or range(communicator.size))
        self._directory = directory
        self._communicator = communicator
        self._keep = keep
        self._draft: Draft | None = None
        self._written: Future[bool] = Future()  # The result of this rank's `Draft.write`.
        self._newest: Path | None = None
        self._labels: dict[str, Any] = {}  # Further entries of the manifest.

    @property
    def newest(self) -> Path | None:
        """The newest complete checkpoint that this process has saved or loaded."""
        draft = self._draft
        return draft.final if draft is not None and draft.final.is_dir() else self._newest

    @property
    def writes_consensus(self) -> bool:
        """Whether this rank writes the consensus model. One rank of each disk does."""
        return self._communicator.rank == 0

    @property
    def has_failed(self) -> bool:
        """Whether this rank failed to write its part of the pending checkpoint. `settle` raises the error."""
        return self._draft is not None and self._written.done() and self._written.exception() is not None

    def save(
        self,
        step: int,
        own_state: dict[str, Any],
        consensus_state: dict[str, Any] | None,
        facts: dict[str, Any],
        *,
        in_background: bool = False,
    ) -> Path:
        """Saves a checkpoint and returns its directory. Call `settle` first if the previous one is still pending.

        Only rank 0's `step` and `facts` are used.

        Args:
            step: The step number for the directory's name. It is only for display.
            own_state: This rank's state. It must satisfy `verified_files.is_plain`.
            consensus_state: The consensus model's state dict, if this rank `writes_consensus`. The caller must not
                modify it afterwards.
            facts: JSON-serialisable values for the manifest, such as the sample count and the algorithm.
            in_background: If True, the call returns once `own_state` has been copied, and a thread writes the files.
                The checkpoint becomes visible when the last rank has written its part. `settle` waits for that.

        Raises:
            CheckpointError: A rank cannot write. All ranks raise the error, and earlier checkpoints are untouched.
        """
        assert self._draft is None
        communicator = self._communicator
        rank = self._communicator.rank
        draft = self._begin(step)
        states = {}
        manifest = None
        if self.writes_consensus and consensus_state is not None:
            states["consensus"] = consensus_state
        if rank == 0:
            assert consensus_state is not None
            manifest = with_format(
                {
                    "facts": {**facts, "step": step},
                    "worker_of_rank": self.worker_of_rank,
                    "model": fingerprint(consensus_state),
                    **self._labels,
                }
            )

        def begin_writing() -> Future[bool]:
            states[f"rank{rank}"] = copy_state(own_state) if in_background else own_state
            # This is not a daemon thread, so the process waits for it even if the run ends with an error.
            thread = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
            written = thread.submit(draft.write, rank, states, manifest)
            thread.shutdown(wait=False)
            return written

        # A rank resumes training only once all ranks have started writing. Otherwise `await_others` could wait for a
        # rank that never started.
        self._written = build_on_all(communicator, begin_writing) if in_background else begin_writing()
        self._draft = draft
        if not in_background:
            self.settle()
        return draft.final

    def when_written(self, action: Callable[[], object]) -> None:
        """Calls `action`, possibly in another thread, once this rank has written its part of the last `save`."""
        self._written.add_done_callback(lambda _: action())

    def settle(self) -> None:
        """Waits until the pending checkpoint, if any, is complete. Raises `CheckpointError` as `save` does."""
        draft = self._draft
        self._draft = None
        if draft is None:
            return
        try:
            has_published = agree(self._communicator, self._written.result)
            if not any(has_published):
                # On a network file system, the last ranks to finish may not have seen each other's files yet.
                agree_with_root(self._communicator, partial(_publish, draft))
        except CheckpointError:
            if self._communicator.rank == 0:
                draft.discard()
            raise
        self._newest = draft.final

    def make_way(self, *, is_last: bool) -> bool:
        """Deals with the pending checkpoint, and returns whether a new one may be saved. Raises as `settle` does.

        Args:
            is_last: Whether the new checkpoint is the last of this process, which is never refused.
        """
        self.settle()
        return True

    def await_copies(self, seconds: float = math.inf) -> bool:
        """Waits up to `seconds` until all disks have the pending checkpoint, and returns whether they do.

        It always waits for the ranks' own files, and raises as `settle` does.
        """
        self.settle()
        return True

    def close(self) -> None:
        """Stops copying the pending checkpoint. On a shared file system, nothing is copied."""

    def await_others(self, seconds: float) -> None:
        """Waits up to `seconds` for the pending checkpoint. A rank calls this before it terminates the whole job."""
        deadline = time.monotonic() + seconds
        while self._draft and not (self.has_failed or self._draft.is_decided) and time.monotonic() < deadline:
            time.sleep(0.01)  # The disk works in real time even if the ranks run in virtual time.
            self._communicator.clock.sleep(0.01)

    def load_newest(self, model_fingerprint: Mapping[str, str]) -> LoadedCheckpoint | None:
        """Loads the newest checkpoint that is intact on all ranks. Returns None if the run has saved none.

        A damaged checkpoint is skipped with a warning that names the file. Leftovers of interrupted saves are removed.
        All ranks raise the same errors.

        Raises:
            CheckpointError: There are checkpoints, but all of them are damaged.
            ValueError: The checkpoint belongs to a different model (the message names the first difference), or a newer
                release wrote it.
        """
        names = agree_with_root(self._communicator, self._remove_leftovers)
        for name in reversed(names):
            path = self._directory / name
            manifest, damage = agree_with_root(self._communicator, partial(read_sealed_json, path / MANIFEST))
            if manifest is not None:
                manifest = migrate_manifest(manifest, path / MANIFEST)
                refuse_other_model(path, manifest["model"], model_fingerprint)
                same_layout = manifest["worker_of_rank"] == self.worker_of_rank
                damage = self._find_damage(path, manifest, same_layout)
                if damage is None:
                    self._newest = path
                    return build_on_all(self._communicator, partial(self._load, path, manifest, same_layout))
            if self._communicator.rank == 0:
                logger.warning("%s: skipping this checkpoint and trying the previous one", damage)
        if names:
            raise CheckpointError(
                f"all checkpoints in {self._directory} are damaged: restore one from a backup, or start a new "
                "run in another --run-dir"
            )
        return None

    def _begin(self, step: int) -> Draft:
        size = self._communicator.size
        begin = partial(Draft.begin, self._directory, step, num_ranks=size, keep=self._keep)
        return agree_with_root(self._communicator, begin)

    def _find_damage(self, path: Path, manifest: dict[str, Any], same_layout: bool) -> str | None:
        """Returns the first problem that any rank finds in a file it needs, or None. All ranks get the same result."""
        rank = self._communicator.rank
        wanted = [f"rank{rank}.pt"] if same_layout else []
        if rank == 0 or not same_layout:
            wanted.append(CONSENSUS)
        own_damage = [damage for name in wanted if (damage := find_state_damage(path / name, manifest))]
        found = self._communicator.allgather(own_damage)
        return next((damage for of_rank in found for damage in of_rank), None)

    def _load(self, path: Path, manifest: dict[str, Any], same_layout: bool) -> LoadedCheckpoint:
        workers = manifest["worker_of_rank"]
        return LoadedCheckpoint(
            path=path,
            facts={**manifest["facts"], "num_ranks": len(workers), "num_workers": len(set(workers))},
            own_state=load_state(path / f"rank{self._communicator.rank}.pt") if same_layout else None,
            consensus_state=None if same_layout else load_state(path / CONSENSUS),
        )

    def any_rank_state(self, path: Path) -> dict[str, Any] | None:
        """Returns the first intact state of a rank that this disk has in a checkpoint. It does not communicate."""
        manifest, _ = read_sealed_json(path / MANIFEST)
        if manifest is None:
            return None
        # If hosts are the workers, only the lowest rank of each has run its optimizer.
        states = sorted(path.glob("rank*.pt"), key=lambda state: (len(state.name), state))
        return next((load_state(state) for state in states if not find_state_damage(state, manifest)), None)

    def _remove_leftovers(self) -> list[str]:
        """Removes the leftovers of interrupted saves and returns the names of complete checkpoints, oldest first."""
        if not self._directory.is_dir():
            return []
        try:
            for leftover in self._directory.glob(".tmp-*"):
                shutil.rmtree(leftover)
            return complete_checkpoints(self._directory)
        except OSError as error:
            raise CheckpointError(
                f"cannot clean up {error.filename} ({error.strerror}): give this user permission to modify it"
            ) from error


def _publish(draft: Draft) -> None:
    try:
        draft.publish()
    except OSError as error:
        raise cannot_save(0, draft.final, error) from error


def find_state_damage(state: Path, manifest: dict[str, Any]) -> str | None:
    """Returns a description of the damage to the checkpoint file `state`, or None if it is intact."""
    if "files" in manifest:  # Format 1 kept all checksums in the manifest.
        return find_file_damage(state, manifest["files"][state.name])
    seal, damage = read_sealed_json(checksum_path(state))
    if seal is None:
        return damage
    if seal["mark"] != manifest["mark"]:
        return f"{state} belongs to a different checkpoint from the files next to it"
    return find_file_damage(state, seal)


def refuse_other_model(path: Path, saved: Mapping[str, str], present: Mapping[str, str]) -> None:
    """Raises ValueError if the fingerprint of the checkpoint at `path` differs from that of the present model."""
    for name in [*present, *saved]:
        if saved.get(name) != present.get(name):
            raise ValueError(
                f"{path} belongs to another model ({name} is {saved.get(name, 'absent')} in the checkpoint and "
                f"{present.get(name, 'absent')} in this model): use the --model and its options as they were saved"
            )
