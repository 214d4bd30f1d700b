"""Creates and locks a run's directory, and defines the paths in it.

The only file written here is `settings.yaml`, whose presence marks the directory as holding a run. The modules in
`reporting/` and `checkpointing/` write the others, and `replication/` copies them if the hosts share no file system.
"""

from __future__ import annotations

import hashlib
import itertools
import re
import socket
import time
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, TextIO

from pushreduce.communication.interface.agreement import AgreedError, agree, agree_with_root
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.file_exchange import inside
from pushreduce.communication.runtime.shared_folder import first_ranks_of
from pushreduce.research.training import run_lock
from pushreduce.research.training.divergence import marker_of
from pushreduce.research.training.launchers import torchrun_job
from pushreduce.research.training.replication.disks import Disks
from pushreduce.research.training.replication.replica import Replica
from pushreduce.research.training.replication.run_identity import (
    SETTINGS,
    RunIdentity,
    identity_of_held_run,
    next_identity,
    read_identity,
)
from pushreduce.research.training.replication.saved_run import DEFAULT_PARENT
from pushreduce.research.training.settings.command_line import HOLDS_A_RUN
from pushreduce.research.training.settings.many_ranks import MAX_LR_SCALING_OF_DEFAULT_DATA
from pushreduce.research.training.settings.migrations import (
    FORMER_MAX_LR_SCALING,
    FORMER_SEQUENCE_LENGTH,
    with_former_graph,
    with_former_wire_dtype,
)
from pushreduce.research.training.settings.run import Settings, to_text
from pushreduce.settings import yaml_text
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.error_text import listed

_LOCK_TIMEOUT_SECONDS = 120.0
"""How long a resumed run waits for the lock. The previous job may still be saving a checkpoint, and NFS keeps the lock
of a dead host for 90 s.
"""
_COMMAND = ".command"
_locks: list[TextIO] = []  # The lock files stay open, because closing one releases its lock.


class RunDirectory:
    """The paths of one run. The constructor does not touch the disk. Use `create` to make the directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.replica: Replica | None = None
        """The access to the run's other disks. It is None for a run that needs no `RunIdentity`."""
        self.settings_yaml = path / SETTINGS
        self.environment_json = path / "environment.json"
        self.class_counts_csv = path / "class_counts.csv"
        self.log_txt = path / "log.txt"
        self.tensorboard = path / "tensorboard"
        self.checkpoints = path / "checkpoints"
        self.model_pt = path / "model.pt"
        self.exported_model = path / "model"
        self.summary_json = path / "summary.json"
        self.curves_png = path / "curves.png"
        self.profile = path / "profile"

    def metrics(self, rank: int) -> Path:
        return self.path / f"metrics.rank{rank}.jsonl"

    def trace(self, rank: int) -> Path:
        return self.path / f"trace.rank{rank}.jsonl"

    def save_settings(self, settings: Settings) -> None:
        """Writes `settings.yaml`, which marks the directory as holding a run. Call it on rank 0 at the end of set-up.

        The file omits `run_dir` and `resume`, so that it can be passed to `--settings` for another run and the
        directory can be moved. It omits `allow_other_data`, which is meant for one change of the data.
        """
        text = to_text(replace(settings, run_dir=None, resume=False, allow_other_data=False))
        write_atomically(self.settings_yaml, text.encode())
        marker_of(self.path).unlink(missing_ok=True)  # A diverged run may resume with a lower rate.

    @classmethod
    def create(cls, settings: Settings, communicator: Communicator) -> RunDirectory:
        """Returns this rank's run directory, creating it if necessary. Call it on all ranks.

        A relative path refers to each rank's own working directory. Ranks that do not see the same directory get one
        each. The directories stay locked against other jobs until this process exits.

        Raises:
            ValueError: A directory already holds a run (or none holds one to resume), the hosts hold different runs,
                or a directory is in use or cannot be written. All ranks raise the error, and no files are left behind.
        """
        made: list[Path] = []  # What this rank has created, in order.
        try:
            name = settings.run_dir
            if name is None:
                name = str(
                    inside(
                        DEFAULT_PARENT, agree_with_root(communicator, lambda: _make_unused(settings, made))
                    )
                )
            directory = cls(Path(name).absolute())
            disks = _find_disks(directory.path, communicator, made)
            held = _check_and_lock(directory.path, settings.resume, communicator, disks, made)
        except AgreedError:
            _clean_up(communicator, made)
            raise
        identity = _identify(directory.path, settings.data.data_dir, communicator, disks, held)
        if identity is not None:
            directory.replica = Replica(directory.path, communicator, disks, identity, directory._of_rank_0())
            directory.replica.join(directory.checkpoints, is_resumed=settings.resume)
        return directory

    def _of_rank_0(self) -> list[str]:
        """Returns the names of the files, other than its metrics, that the other disks copy from rank 0's directory."""
        paths = (self.settings_yaml, self.environment_json, self.log_txt, self.summary_json, self.curves_png)
        return [path.name for path in (*paths, self.class_counts_csv)]


def for_joining(settings: Settings) -> str:
    """Returns the newest unfinished run of the same command that is not in use, or else a new directory.

    A host that joins is started again with the same command, and must not begin from zero for lack of --run-dir.
    """
    settings = replace(settings, allow_other_data=False)  # Adding it does not ask for another run.
    digest = _digest(asdict(settings))
    for marker in sorted(DEFAULT_PARENT.glob(f"*/{_COMMAND}"), reverse=True):
        with suppress(OSError):  # It may be another user's.
            run = RunDirectory(marker.parent)
            if run.summary_json.exists():
                continue
            stored = marker.read_bytes()
            is_same = stored == digest or stored == _digest(_as_known_to(run, settings))
            if is_same and _lock(marker.parent, 0.0):
                write_atomically(marker, digest)  # Resuming adds today's keys to the run's settings.
                return str(marker.parent)
    path = DEFAULT_PARENT / _make_unused(settings, [])
    _lock(path, 0.0)
    (path / _COMMAND).write_bytes(digest)
    return str(path)


def _digest(content: dict[str, Any]) -> bytes:
    return hashlib.sha256(yaml_text.dump(content).encode()).hexdigest().encode()


def _as_known_to(run: RunDirectory, settings: Settings) -> dict[str, Any]:
    """Returns the settings as the run's release would have read the same command.

    Only their digest tells which stopped run a command continues. It covers the names and defaults of that release.
    """
    text = run.settings_yaml.read_text(errors="replace")
    known = set(re.findall(r"^ *(\w+):", text, flags=re.MULTILINE))

    def without_new(content: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
        return {
            name: without_new(value, defaults[name]) if isinstance(value, dict) else value
            for name, value in content.items()
            if name in known or value != defaults[name]
        }

    content = without_new(asdict(settings), asdict(type(settings)()))
    # The releases without this key had a fixed default length.
    if "allow_other_data" not in known and "fine_tuning" in content:
        section = content["fine_tuning"]
        section["sequence_length"] = section["sequence_length"] or FORMER_SEQUENCE_LENGTH
    has_former_limit = f" max_lr_scaling: {FORMER_MAX_LR_SCALING}\n" in text
    if has_former_limit and settings.optimizer.max_lr_scaling == MAX_LR_SCALING_OF_DEFAULT_DATA:
        content["optimizer"]["max_lr_scaling"] = FORMER_MAX_LR_SCALING
    if "wire_dtype" in known:
        content = with_former_wire_dtype(content, was_given=" wire_dtype: full\n" not in text)
    return content if "topology" in known else with_former_graph(content)


def _find_disks(path: Path, communicator: Communicator, made: list[Path]) -> Disks:
    first_ranks = first_ranks_of(path, communicator, made, partial(_unwritable, path, rank=communicator.rank))
    return Disks(first_ranks, tuple(communicator.allgather(socket.gethostname())))


def _check_and_lock(
    path: Path, is_resumed: bool, communicator: Communicator, disks: Disks, made: list[Path]
) -> list[RunIdentity]:
    """Locks the directory on every disk. Returns the identities of the run's copies."""
    rank = communicator.rank

    def look() -> tuple[RunIdentity | None, str]:
        is_asked = rank in disks.leaders and (disks.are_several or (path / SETTINGS).exists())
        where = f"{path} on {disks.host_of_rank[rank]}" if disks.are_several else str(path)
        return identity_of_held_run(path) if is_asked else None, where

    looks = agree(communicator, look)
    held = [(identity, where) for identity, where in looks if identity is not None]
    if is_resumed and not held:
        _, first_place = looks[0]
        raise AgreedError(f"{first_place} holds no run to resume: correct --run-dir, or remove --resume")
    if held and not is_resumed:
        _, first_place = held[0]
        raise AgreedError(HOLDS_A_RUN.format(first_place))
    places = {identity.run: where for identity, where in reversed(held)}
    if len(places) > 1:
        raise AgreedError(
            f"{listed(sorted(places.values()), 'and')} hold different runs: move the one that should not be resumed "
            "out of the way"
        )

    def lock() -> None:
        try:
            is_locked = _lock(path, _LOCK_TIMEOUT_SECONDS if is_resumed else 0.0)
        except OSError as error:
            raise _unwritable(path, error, rank) from error
        if not is_locked:
            raise ValueError(f"{looks[rank][1]} is in use by another job: stop that job, or change --run-dir")
        if path in made:
            made.append(path / run_lock.LOCK_FILE)

    agree(communicator, lock if rank in disks.leaders else lambda: None)
    return [identity for identity, _ in held]


def _identify(
    path: Path, data_dir: str | None, communicator: Communicator, disks: Disks, held: list[RunIdentity]
) -> RunIdentity | None:
    """Returns the run's identity for this start, or None if it needs none. It is collective."""
    is_leader = communicator.rank in disks.leaders
    described = agree(communicator, lambda: (torchrun_job(), read_identity(path) if is_leader else None))
    jobs = {job for job, _ in described if job is not None}
    stored = [identity for _, identity in described if identity is not None]
    data_dirs = dict(zip(disks.host_of_rank, communicator.allgather(data_dir), strict=True))
    if not (disks.are_several or jobs or stored or len(set(data_dirs.values())) > 1):
        return None
    # If this job was interrupted while it created the run, a host that is absent now may hold its first files.
    earlier = held or [identity for identity in stored if jobs.intersection(identity.torchrun_jobs)]
    return agree_with_root(
        communicator, partial(next_identity, earlier, jobs, data_dirs, is_replicated=disks.are_several)
    )


def _clean_up(communicator: Communicator, made: list[Path]) -> None:
    """Removes what this rank has created. It is collective, because ranks may have files in the same directory."""
    for remove in (Path.unlink, Path.rmdir):
        for path in reversed(made):
            with suppress(OSError):  # A directory stays if another job has written to it meanwhile.
                remove(path)
        communicator.barrier()


def _lock(path: Path, timeout_seconds: float) -> bool:
    """Locks the directory until this process exits for any reason. Returns False if another process keeps the lock."""
    file = run_lock.acquire(path, timeout_seconds)
    if file is not None:
        _locks.append(file)
    return file is not None


def _unwritable(path: Path, error: OSError, rank: int = 0) -> ValueError:
    where = f"{path} on {socket.gethostname()}" if rank else path
    return ValueError(f"run directory {where} cannot be used ({error.strerror}): choose another --run-dir")


def _make_unused(settings: Settings, made: list[Path]) -> str:
    """Creates runs/DATASET-ALGORITHM-TIME and returns its last part. It adds -2, -3, ... if that name is taken."""
    stem = f"{Path(settings.data.dataset).stem}-{settings.algorithm}-{time.strftime('%Y%m%d-%H%M%S')}"
    for number in itertools.count(1):
        path = DEFAULT_PARENT.absolute() / (stem if number == 1 else f"{stem}-{number}")
        try:
            path.mkdir(parents=True)
        except OSError as error:
            # Usually another job took the name in the same second. If `runs` itself is a file, no other name helps.
            if not (isinstance(error, FileExistsError) and path.exists()):
                raise _unwritable(path.parent, error) from error
        else:
            made.append(path)
            return path.name
    raise AssertionError
