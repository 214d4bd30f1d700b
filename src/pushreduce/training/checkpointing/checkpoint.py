"""Checkpoints: one directory each, complete or invisible, checked by SHA-256 before anything in it is used.

Owns the manifest, the agreement of the ranks and which checkpoint counts as the newest. Does not own how one is written
(`checkpoint_draft.py`), how one file is verified (`verified_files.py`), nor what a rank's state contains or when it is
saved (`loop.py`); the caller must have drained the algorithm (`finish()`) before.

    checkpoints/0007-step-1200/rank0.pt ... rankN.pt    each rank's own state
                               consensus.pt             the consensus model's state_dict
                               manifest.json            whose they are
                               rank0.json ...           SHA-256 and size of the file of that name

A checkpoint's number counts checkpoints, not steps: a run that went back to an earlier step, because the
newest checkpoint was damaged, writes newer ones that must outrank it.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from pushreduce._compat.formats.checkpoints import migrate_manifest
from pushreduce._compat.formats.version import with_format
from pushreduce.communication.interface.agreement import agree, agree_with_root, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.checkpointing.draft import (
    MANIFEST,
    CheckpointError,
    Draft,
    cannot_save,
    seal_of,
)
from pushreduce.training.checkpointing.names import complete_checkpoints
from pushreduce.training.checkpointing.verified_files import (
    copy_state,
    damage_of,
    load_state,
    read_sealed_json,
)

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class LoadedCheckpoint:
    """A checkpoint whose files are what was saved; tensors on the CPU."""

    path: Path
    facts: dict[str, Any]
    """What `save` was given as `facts`, and `step`, `num_ranks`, `num_workers`."""
    same_layout: bool
    """Whether it is of as many ranks as there are now, and those are the same workers."""
    own_state: dict[str, Any] | None
    """What this rank saved; only where `same_layout`."""
    consensus_state: dict[str, Any] | None
    """The consensus model's state_dict, on every rank; only where not `same_layout`."""


def fingerprint(model_state: Mapping[str, Any]) -> dict[str, str]:
    """Name -> type and shape ("float32[3, 4]") of every tensor in a model's state_dict."""
    return {
        name: f"{str(value.dtype).removeprefix('torch.')}{list(value.shape)}"
        for name, value in model_state.items()
        if isinstance(value, torch.Tensor)
    }


class Checkpoints:
    """The checkpoints of one run. Methods are collective, but for `await_others`; properties are what this rank knows.

    Args:
        directory: on a file system that all ranks share; made when needed.
        communicator: the ranks that save and load together.
        keep: complete checkpoints that are kept; older ones are removed after each save.
        worker_of_rank: the worker that each rank belongs to; default: every rank is one.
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
        self._worker_of_rank = list(worker_of_rank or range(communicator.size))
        self._directory = directory
        self._communicator = communicator
        self._keep = keep
        self._draft: Draft | None = None
        self._written: Future[bool] = Future()  # of the draft
        self._newest: Path | None = None

    @property
    def newest(self) -> Path | None:
        """The newest complete checkpoint that this process has saved or loaded."""
        draft = self._draft
        return draft.final if draft is not None and draft.final.is_dir() else self._newest

    @property
    def has_failed(self) -> bool:
        """Whether this rank could not write its part of the checkpoint under way; `settle` says why."""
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
        """Saves one checkpoint and returns its directory; the one before must be settled.

        Rank 0's `step`, `consensus_state` and `facts` count.

        Args:
            step: names the checkpoint, for people.
            own_state: this rank's; plain, as `verified_files.is_plain` has it.
            consensus_state: the consensus model's state_dict, on rank 0; not to be changed.
            facts: what JSON can hold (samples, algorithm, ...); kept in the manifest.
            in_background: return when `own_state` has been copied and may change, and write while training goes on;
                it becomes visible when the last rank has written, and `settle` waits for that.

        Raises:
            CheckpointError: on all ranks alike, if any cannot write; the earlier checkpoints are untouched.
        """
        assert self._draft is None
        communicator, rank = self._communicator, self._communicator.rank
        begin = partial(Draft.begin, self._directory, step, num_ranks=communicator.size, keep=self._keep)
        draft = agree_with_root(communicator, begin)
        states, manifest = {}, None
        if rank == 0:
            assert consensus_state is not None
            states["consensus"] = consensus_state
            manifest = with_format(
                {
                    "facts": {**facts, "step": step},
                    "worker_of_rank": self._worker_of_rank,
                    "model": fingerprint(consensus_state),
                }
            )

        def begin_writing() -> Future[bool]:
            states[f"rank{rank}"] = copy_state(own_state) if in_background else own_state
            # Not a daemon's thread: where the run ends otherwise, the process still waits for it.
            thread = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
            written = thread.submit(draft.write, rank, states, manifest)
            thread.shutdown(wait=False)
            return written

        # Who goes on training knows that all are writing: `await_others` would wait in vain for one that never began.
        self._written = build_on_all(communicator, begin_writing) if in_background else begin_writing()
        self._draft = draft
        if not in_background:
            self.settle()
        return draft.final

    def settle(self) -> None:
        """Returns when the checkpoint under way, if there is one, is complete; CheckpointError as in `save`."""
        draft, self._draft = self._draft, None
        if draft is None:
            return
        try:
            has_published = agree(self._communicator, self._written.result)
            if not any(has_published):
                # A network's file system may have shown the last ones less than there was.
                agree_with_root(self._communicator, partial(_publish, draft))
        except CheckpointError:
            if self._communicator.rank == 0:
                draft.discard()
            raise
        self._newest = draft.final

    def await_others(self, seconds: float) -> None:
        """Gives the checkpoint under way so long to become complete, where this rank alone is about to end all."""
        deadline = time.monotonic() + seconds
        while self._draft and not (self.has_failed or self._draft.is_decided) and time.monotonic() < deadline:
            time.sleep(0.01)  # the disk's time is real also where the ranks' is not
            self._communicator.clock.sleep(0.01)

    def load_newest(self, model_fingerprint: Mapping[str, str]) -> LoadedCheckpoint | None:
        """The newest checkpoint that is whole on all ranks; None where the run has saved none.

        Damaged ones are passed over with a warning that names the file. Removes what interrupted saves left.

        Raises:
            CheckpointError: on all ranks alike: there are checkpoints, and all are damaged.
            ValueError: on all ranks alike: it is of another model (the first difference is named), or a newer
                release wrote it.
        """
        names = agree_with_root(self._communicator, self._tidy)
        for name in reversed(names):
            path = self._directory / name
            manifest, damage = agree_with_root(self._communicator, partial(read_sealed_json, path / MANIFEST))
            if manifest is not None:
                manifest = migrate_manifest(manifest, path / MANIFEST)
                _refuse_other_model(path, manifest["model"], model_fingerprint)
                damage = self._find_damage(path, manifest)
                if damage is None:
                    self._newest = path
                    return build_on_all(self._communicator, partial(self._load, path, manifest))
            if self._communicator.rank == 0:
                logger.warning("%s: this checkpoint is not used, the one before it is tried", damage)
        if names:
            raise CheckpointError(
                f"all checkpoints in {self._directory} are damaged: restore one from a backup, or start anew "
                f"with another --run-dir"
            )
        return None

    def _find_damage(self, path: Path, manifest: dict[str, Any]) -> str | None:
        """What any rank finds wrong with a file that is needed; the same on all ranks."""
        rank = self._communicator.rank
        same_layout = manifest["worker_of_rank"] == self._worker_of_rank
        wanted = [f"rank{rank}.pt"] if same_layout else []
        if rank == 0 or not same_layout:
            wanted.append("consensus.pt")
        own_damage = [damage for name in wanted if (damage := damage_of_state(path / name, manifest))]
        found = self._communicator.allgather(own_damage)
        return next((damage for each in found for damage in each), None)

    def _load(self, path: Path, manifest: dict[str, Any]) -> LoadedCheckpoint:
        workers = manifest["worker_of_rank"]
        same_layout = workers == self._worker_of_rank
        return LoadedCheckpoint(
            path=path,
            facts={**manifest["facts"], "num_ranks": len(workers), "num_workers": len(set(workers))},
            same_layout=same_layout,
            own_state=load_state(path / f"rank{self._communicator.rank}.pt") if same_layout else None,
            consensus_state=None if same_layout else load_state(path / "consensus.pt"),
        )

    def _tidy(self) -> list[str]:
        """Removes what interrupted saves left; complete checkpoints, oldest first."""
        if not self._directory.is_dir():
            return []
        try:
            for left_over in self._directory.glob(".tmp-*"):
                shutil.rmtree(left_over)
            return complete_checkpoints(self._directory)
        except OSError as error:
            raise CheckpointError(
                f"{error.filename} cannot be tidied ({error.strerror}): give this user the rights to it"
            ) from error


def _publish(draft: Draft) -> None:
    try:
        draft.publish()
    except OSError as error:
        raise cannot_save(0, draft.final, error) from error


def damage_of_state(state: Path, manifest: dict[str, Any]) -> str | None:
    """What is wrong with a file of the checkpoint that `manifest` is of; None: nothing."""
    if "files" in manifest:  # Format 1 kept all checksums in the manifest.
        return damage_of(state, manifest["files"][state.name])
    seal, damage = read_sealed_json(seal_of(state))
    if seal is None:
        return damage
    if seal["mark"] != manifest["mark"]:
        return f"{state} is of another checkpoint than the files beside it"
    return damage_of(state, seal)


def _refuse_other_model(path: Path, saved: Mapping[str, str], present: Mapping[str, str]) -> None:
    for name in [*present, *saved]:
        if saved.get(name) != present.get(name):
            raise ValueError(
                f"{path} is of another model: {name} is {saved.get(name, 'absent')} there and "
                f"{present.get(name, 'absent')} here; choose the --model that it was saved from"
            )
