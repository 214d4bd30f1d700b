"""Writes files and directories that are either complete or absent, even if the process or the machine crashes.

This module imports nothing heavy, so that commands which read or repair a run start at once.
"""

from __future__ import annotations

import errno
import fcntl
import glob
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, BinaryIO

_FORMER = "old"
"""The name, within a workspace, of the directory that is being replaced."""
_NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@contextmanager
def atomic_file(path: Path) -> Iterator[BinaryIO]:
    """Yields a file to write to. When the block ends, the file is synced to disk and replaces `path`.

    If the block raises, `path` is unchanged. A failed write raises OSError.
    """
    temporary = path.with_name(f".tmp-{path.name}-{os.getpid()}")
    try:
        with open(temporary, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException as error:
        temporary.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno in _NO_ROOM and error.filename is None:
            error.filename = str(path)  # A failed write does not name its file.
        raise
    sync_directory(path.parent)


def write_atomically(path: Path, content: bytes) -> None:
    """Writes `content` to `path` with `atomic_file`."""
    with atomic_file(path) as file:
        file.write(content)


def sync_directory(path: Path) -> None:
    """Syncs the entries of a directory to disk. Without this, a crash may undo a rename."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def atomic_directory(path: Path, *, replace: bool = False) -> Iterator[Path]:
    """Yields a directory to fill, which appears at `path` when the block ends.

    If the block raises, `path` is unchanged. The next call removes the leftovers of a killed process. Files that must
    survive a crash of the machine have to be written with `atomic_file`.

    Raises:
        OSError: if a write fails, or if `path` exists, is not empty and `replace` is False.
    """
    exists = FileExistsError(f"{path} exists: remove it, or choose another name")
    if not replace and path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise exists
    path = path.resolve()  # A symbolic link must remain a link.
    path.parent.mkdir(parents=True, exist_ok=True)
    with _workspace(path) as workspace:
        unfinished = workspace / "new"
        unfinished.mkdir()
        yield unfinished
        sync_directory(unfinished)
        if replace and path.exists():
            os.replace(path, workspace / _FORMER)
        try:
            os.replace(unfinished, path)
        except OSError as error:
            if error.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):  # Another process was faster.
                raise exists from error
            raise
        sync_directory(path.parent)


@contextmanager
def _workspace(path: Path) -> Iterator[Path]:
    """Yields a new hidden directory next to `path`, and removes it when the block ends.

    A lock file marks it as in use. The system releases that lock however the process ends.
    """
    prefix = f".tmp-{path.name}-"
    for left in path.parent.glob(f"{glob.escape(prefix)}{'?' * 8}.lock"):  # `tempfile` adds 8 characters.
        # The lock file may belong to another user, or another process may just have removed it.
        with suppress(OSError), open(left, "r+") as lock:
            if _take(lock):
                _clear(left.with_suffix(""), path)
                left.unlink()
    with tempfile.NamedTemporaryFile(prefix=prefix, suffix=".new", dir=path.parent, delete=False) as lock:
        _take(lock)  # Lock the file before it gets the name that other processes look for.
        locked = Path(lock.name).rename(Path(lock.name).with_suffix(".lock"))
        workspace = locked.with_suffix("")
        try:
            workspace.mkdir()
            yield workspace
        finally:
            _clear(workspace, path)
            locked.unlink()


def _take(lock: IO[Any]) -> bool:
    """Tries to take a lock. It fails on a file system without locks too, so nothing is taken for a leftover there."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _clear(workspace: Path, path: Path) -> None:
    """Removes a workspace. If it holds the former directory and `path` is missing, that directory is restored."""
    former = workspace / _FORMER
    if former.exists() and not path.exists():
        os.replace(former, path)
    if workspace.exists():
        shutil.rmtree(workspace)
