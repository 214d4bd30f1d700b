"""Creates and locks a run's directory, and defines the paths in it.

The only file written here is `settings.yaml`, whose presence marks the directory as holding a run. The modules in
`reporting/` and `checkpointing/` write the others.
"""

from __future__ import annotations

import errno
import fcntl
import itertools
import secrets
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from pushreduce.communication.interface.agreement import agree_with_root
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.file import to_yaml
from pushreduce.training.settings.run import Settings

_LOCK_TIMEOUT_SECONDS = 120.0
"""How long a resumed run waits for the lock. The previous job may still be saving a checkpoint, and NFS keeps the lock
of a dead host for 90 s.
"""
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
"""The errors from file systems without locks, such as NFS 3 without its lock daemon or Lustre without `flock`."""
_locks: list[TextIO] = []  # The lock files stay open, because closing one releases its lock.


class RunDirectory:
    """The paths of one run. The constructor does not touch the disk. Use `create` to make the directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.settings_yaml = path / "settings.yaml"
        self.environment_json = path / "environment.json"
        self.log_txt = path / "log.txt"
        self.tensorboard = path / "tensorboard"
        self.checkpoints = path / "checkpoints"
        self.model_pt = path / "model.pt"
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
        directory can be moved.
        """
        text = to_yaml(replace(settings, run_dir=None, resume=False), versioned=True)
        write_atomically(self.settings_yaml, text.encode())

    @classmethod
    def create(cls, settings: Settings, communicator: Communicator) -> RunDirectory:
        """Returns the run's directory, creating it if necessary. Call it on all ranks.

        The directory stays locked against other jobs until this process exits.

        Raises:
            ValueError: The directory already holds a run (or holds none to resume), is in use, cannot be written, or is
                not on a file system that all ranks share. All ranks raise the error, and no files are left behind.
        """
        token, is_new = agree_with_root(communicator, lambda: _write_token(settings))
        # Open the token by name instead of listing the directory, because a network file system may cache listings.
        ranks_without_access = [
            rank for rank, seen in enumerate(communicator.allgather(_can_read(token))) if not seen
        ]
        timeout_seconds = _LOCK_TIMEOUT_SECONDS if settings.resume else 0.0
        agree_with_root(
            communicator, lambda: _check_and_lock(token, is_new, ranks_without_access, timeout_seconds)
        )
        return cls(token.parent)


def _write_token(settings: Settings) -> tuple[Path, bool]:
    """Writes a token file into the run directory. Returns the token's path and whether the directory is new."""
    try:
        path, is_new = _find_or_create(settings)
    except OSError as error:
        raise _unwritable(Path(settings.run_dir or "runs").absolute(), error) from error
    # The token contains its own name, so that no other file can be mistaken for it.
    token = path / f".tmp-shared-{secrets.token_hex(8)}"
    try:
        write_atomically(token, token.name.encode())
    except OSError as error:
        _clean_up(token, is_new)
        raise _unwritable(path, error) from error
    return token, is_new


def _find_or_create(settings: Settings) -> tuple[Path, bool]:
    """Returns the run directory and whether this call created it."""
    if settings.run_dir is None:
        return _make_unused(settings), True
    path = Path(settings.run_dir).absolute()
    holds_run = RunDirectory(path).settings_yaml.exists()
    if settings.resume and not holds_run:
        raise ValueError(f"{path} holds no run to resume: correct --run-dir, or remove --resume")
    if holds_run and not settings.resume:
        raise ValueError(f"{path} already holds a run: add --resume to continue it, or change --run-dir")
    is_new = not path.is_dir()
    if is_new:
        path.mkdir(parents=True)
    return path, is_new


def _check_and_lock(
    token: Path, is_new: bool, ranks_without_access: list[int], timeout_seconds: float
) -> None:
    """Removes the token and locks the directory. Raises ValueError if it is not shared or cannot be locked."""
    path = token.parent
    if ranks_without_access:
        _clean_up(token, is_new)
        raise ValueError(
            f"run directory {path} is not visible to ranks {', '.join(map(str, ranks_without_access))}: "
            f"choose a --run-dir on a file system that all hosts share"
        )
    try:
        token.unlink()
        if not _lock(path, timeout_seconds):
            raise ValueError(f"{path} is in use by another job: stop that job, or change --run-dir")
    except OSError as error:
        _clean_up(token, is_new)
        raise _unwritable(path, error) from error


def _clean_up(token: Path, is_new: bool) -> None:
    token.unlink(missing_ok=True)
    if is_new:
        (token.parent / ".lock").unlink(missing_ok=True)
        with suppress(OSError):  # The directory stays if another job has written to it meanwhile.
            token.parent.rmdir()


def _lock(path: Path, timeout_seconds: float) -> bool:
    """Locks the directory until this process exits for any reason. Returns False if another process keeps the lock."""
    file = (path / ".lock").open("w")
    deadline, has_warned = time.monotonic() + timeout_seconds, False
    while True:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            if time.monotonic() >= deadline:
                file.close()
                return False
        except OSError as error:
            if error.errno not in _NO_LOCKS:
                raise
            text = f"the file system of {path} has no locks: make sure that no other job uses this directory"
            print(text, file=sys.stderr, flush=True)
            return True
        else:
            _locks.append(file)
            return True
        if not has_warned:
            has_warned = True
            text = f"{path} is in use by another job: waiting up to {timeout_seconds:g} s for it to end"
            print(text, file=sys.stderr, flush=True)
        time.sleep(0.1)


def _unwritable(path: Path, error: OSError) -> ValueError:
    return ValueError(f"run directory {path} cannot be used ({error.strerror}): choose another --run-dir")


def _can_read(token: Path) -> bool:
    try:
        return token.read_bytes() == token.name.encode()
    except OSError:
        return False


def _make_unused(settings: Settings) -> Path:
    """Creates runs/DATASET-ALGORITHM-TIME in the working directory, adding -2, -3, ... if that name is taken."""
    stem = f"{settings.data.dataset}-{settings.algorithm}-{time.strftime('%Y%m%d-%H%M%S')}"
    for number in itertools.count(1):
        path = Path("runs").absolute() / (stem if number == 1 else f"{stem}-{number}")
        try:
            path.mkdir(parents=True)
            return path
        except FileExistsError:
            # Usually another job took the name in the same second. If `runs` itself is a file, no other name helps.
            if not path.exists():
                raise
    raise AssertionError
