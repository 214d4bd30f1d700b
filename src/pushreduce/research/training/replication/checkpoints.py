"""Saves checkpoints on several disks, and copies their files between the disks while training continues.

Every rank writes its state to its own disk, and each disk's leader writes the consensus model from its own memory. A
thread on the leader fetches the other files that this disk keeps, and then makes the checkpoint visible there. Old
checkpoints are removed only when all disks have done so.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, Future, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from pushreduce.communication.interface.agreement import agree, agree_with_root, build_on_all
from pushreduce.communication.runtime.file_exchange import open_first
from pushreduce.research.training.checkpointing.checkpoint import (
    Checkpoints,
    LoadedCheckpoint,
    refuse_other_model,
)
from pushreduce.research.training.checkpointing.draft import (
    CONSENSUS,
    MANIFEST,
    CheckpointError,
    Draft,
    cannot_save,
    checksum_path,
)
from pushreduce.research.training.checkpointing.verified_files import load_state, parse_sealed_json
from pushreduce.research.training.replication.recovery import (
    HAS_COPIES,
    PREVIOUS,
    Found,
    Recovery,
    remove_unfinished,
    states_kept,
    store_state,
)
from pushreduce.research.training.replication.replica import Replica
from pushreduce.settings.atomic_file import write_atomically

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.05


@dataclass(frozen=True)
class _DraftOnDisk(Draft):
    """One disk's part of a checkpoint. The disk's leader publishes it, once it has the files of other disks too."""

    def _publish_if_complete(self, rank: int) -> bool:
        return False


class ReplicatedCheckpoints(Checkpoints):
    """The checkpoints of a run that uses, or has used, several disks. See `Checkpoints` for the arguments."""

    def __init__(
        self, directory: Path, replica: Replica, *, keep: int, worker_of_rank: Sequence[int]
    ) -> None:
        super().__init__(directory, replica.communicator, keep=keep, worker_of_rank=worker_of_rank)
        self._replica = replica
        self._is_leader = replica.communicator.rank in replica.disks.leaders
        self._labels = {"generation": replica.identity.generation}
        self._last_number = 0
        self._copied: Future[None] = Future()  # The outcome of this rank's `_complete`.
        self._copied.set_result(None)
        self._all_written = threading.Event()
        self._has_warned = self._has_own_consensus = False
        self.copies_rank_states: Callable[[dict[str, Any]], bool] = lambda _: True
        """Decides for each checkpoint, given this rank's state, whether all states go to a second disk."""

    @property
    def writes_consensus(self) -> bool:
        return self._is_leader

    @property
    def has_failed(self) -> bool:
        has_failed_copy = self._copied.done() and self._copied.exception() is not None
        return super().has_failed or (self._draft is not None and has_failed_copy)

    def save(
        self,
        step: int,
        own_state: dict[str, Any],
        consensus_state: dict[str, Any] | None,
        facts: dict[str, Any],
        *,
        in_background: bool = False,
    ) -> Path:
        """Saves a checkpoint as `Checkpoints.save` does, and decides whether the ranks' states are copied.

        A leader that has no `consensus_state` fetches that of rank 0.
        """
        self._has_own_consensus = consensus_state is not None
        self._labels[HAS_COPIES] = self.copies_rank_states(own_state)
        return super().save(step, own_state, consensus_state, facts, in_background=in_background)

    def settle(self) -> None:
        """Waits until all ranks have written their own files. `await_copies` waits for the rest."""
        if self._draft is not None:
            self._agree_or_discard(self._written.result)
            self._all_written.set()

    def make_way(self, *, is_last: bool) -> bool:
        if self.await_copies(0.0 if self._replica.disks.are_several else math.inf):
            return True
        if is_last:
            self.close()  # The new checkpoint needs the link more. The files of this one stay until it is complete.
        elif not self._has_warned and self._communicator.rank == 0:
            self._has_warned = True
            logger.warning(
                "warning: a checkpoint is skipped whenever the previous one is still being copied between the hosts: "
                "save less often, or use --copy-rank-states never"
            )
        return is_last

    def await_copies(self, seconds: float = math.inf) -> bool:
        draft = self._draft
        if draft is None:
            return True
        self.settle()
        deadline = time.monotonic() + seconds

        def poll() -> tuple[bool, bool]:
            wait([self._copied], min(_POLL_SECONDS, seconds))
            if is_done := self._copied.done():
                self._copied.result()
            return is_done, time.monotonic() >= deadline

        with self._replica.urgency(seconds > 0):
            while True:  # The waits are short, so that all ranks learn at once of a failure on any disk.
                done, late = zip(*self._agree_or_discard(poll), strict=True)
                if all(done):
                    break
                if any(late):
                    return False
        self._draft = None
        self._newest = draft.final
        self._labels[PREVIOUS] = draft.mark
        agree(self._communicator, partial(self._remove_old_ones, draft))
        return True

    def close(self) -> None:
        self._replica.cancelled.set()
        wait([self._copied])
        self._replica.cancelled.clear()
        self._draft = None

    def load_newest(self, model_fingerprint: Mapping[str, str]) -> LoadedCheckpoint | None:
        """Loads the newest checkpoint that can be assembled from all disks, after giving every disk its part."""
        replica = self._replica
        recovery = Recovery(self._directory, self._communicator, replica.disks, replica.exchange)
        self._last_number = max((part.number for part in recovery.parts), default=0)
        found = recovery.find_newest(self.worker_of_rank)
        if found is None:
            if replica.identity.has_checkpoints:
                raise CheckpointError(
                    "no host of this job has an intact checkpoint of the run: add a host that has one, "
                    "or start a new run in another --run-dir"
                )
            return None
        refuse_other_model(self._directory / found.part.name, found.manifest["model"], model_fingerprint)
        self._newest = recovery.distribute(found)
        self._labels[PREVIOUS] = found.part.mark
        return build_on_all(self._communicator, partial(self._load_found, self._newest, found))

    def _load_found(self, path: Path, found: Found) -> LoadedCheckpoint:
        loaded = self._load(path, found.manifest, found.has_own_states)
        if found.has_own_states or not found.stand_ins:
            return loaded
        return replace(
            loaded,
            lost_ranks=tuple(rank for rank, other in enumerate(found.stand_ins) if other != rank),
            surviving_state=load_state(path / f"rank{found.stand_ins[self._communicator.rank]}.pt"),
        )

    def _begin(self, step: int) -> Draft:
        self._last_number += 1
        step, mark = agree_with_root(self._communicator, lambda: (step, secrets.token_hex(8)))
        size = self._communicator.size
        draft = _DraftOnDisk.named(self._directory, self._last_number, step, size, self._keep, mark)
        agree(self._communicator, lambda: draft.create(self._communicator.rank) if self._is_leader else None)
        self._all_written.clear()
        if self._is_leader:
            self._copied = Future()
            threading.Thread(target=self._run, args=(draft,), name="checkpoint copies", daemon=True).start()
        return draft

    def _agree_or_discard[T](self, action: Callable[[], T]) -> list[T]:
        draft = self._draft
        assert draft is not None
        try:
            return agree(self._communicator, action)
        except CheckpointError:
            self.close()
            if self._is_leader:
                draft.discard()
                # This disk may have published its part, which suffices to resume.
                if not self._labels[HAS_COPIES]:
                    with suppress(CheckpointError):  # The first error is the one to report.
                        replace(draft, keep=draft.keep + 1).remove_old_ones()
            raise

    def _remove_old_ones(self, draft: Draft) -> None:
        if self._is_leader:
            draft.remove_old_ones()
            try:
                remove_unfinished(self._directory)
            except OSError as error:
                raise cannot_save(self._communicator.rank, self._directory, error) from error

    # The leader's thread

    def _run(self, draft: Draft) -> None:
        try:
            self._complete(draft)
        except CancelledError:
            self._copied.set_result(None)
        except OSError as error:
            self._copied.set_exception(cannot_save(self._communicator.rank, draft.final, error))
        except BaseException as error:  # The main thread raises it.
            self._copied.set_exception(error)
        else:
            self._copied.set_result(None)

    def _complete(self, draft: Draft) -> None:
        """Fetches or awaits every file that this disk keeps, and publishes the checkpoint on this disk."""
        rank = self._communicator.rank
        replica = self._replica
        replica.records.update()  # A disk that has a checkpoint must also have the metrics that lead up to it.
        if rank != 0:
            write_atomically(draft.temporary / MANIFEST, self._await_file(0, draft, MANIFEST))
        for name in states_kept(replica.disks, rank, with_copies=self._labels[HAS_COPIES]):
            if name == CONSENSUS:
                writer = rank if self._has_own_consensus else 0
            else:
                writer = int(name.removeprefix("rank").removesuffix(".pt"))
            source = replica.disks.leader_of_rank[writer]
            path = draft.temporary / name
            seal, damage = parse_sealed_json(self._await_file(source, draft, checksum_path(path).name), path)
            if seal is None or seal["mark"] != draft.mark:
                raise OSError(0, damage or f"{name} belongs to a different checkpoint")
            if source != rank:
                assert replica.exchange is not None
                store_state(path, replica.exchange.read(source, self._names(draft, name)), seal)
        draft.publish()

    def _await_file(self, source: int, draft: Draft, name: str) -> bytes:
        """Returns a small file of the checkpoint from the disk `source`, as soon as it has been written."""
        names = self._names(draft, name)
        replica = self._replica
        while True:
            must_exist = self._all_written.is_set()
            try:
                if source != self._communicator.rank:
                    assert replica.exchange is not None
                    return b"".join(replica.exchange.read(source, names))
                with open_first(self._directory.parent, names) as file:
                    return file.read()
            except FileNotFoundError:
                if must_exist:
                    raise
            if replica.cancelled.wait(_POLL_SECONDS):
                raise CancelledError

    def _names(self, draft: Draft, name: str) -> list[str]:
        """Returns the names of a file in the run directory, before and after its disk publishes the checkpoint."""
        return [f"{self._directory.name}/{folder.name}/{name}" for folder in (draft.temporary, draft.final)]
