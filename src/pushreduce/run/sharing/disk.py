"""Puts other hosts' entries in place, and sets aside the files of this host that they replace or delete."""

from __future__ import annotations

import errno
import fcntl
import itertools
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path

from pushreduce.run.directory.entries import OWN_FOLDER, PARTIAL_PREFIX, remove
from pushreduce.run.directory.places import free_name_beside
from pushreduce.run.sharing import record

SET_ASIDE = Path(OWN_FOLDER, "set-aside")
_SHARE_OF_DISK = 0.2
"""The share of the disk above which the files of the oldest jobs in `SET_ASIDE` are deleted."""
_INCOMING_PREFIX = "incoming-"
_OF_LINK = ".partial"


class Disk:
    """One agent's access to the directory.

    An entry gets or loses its real name in one renaming, so no reader finds a part of it. The other name begins with
    `PARTIAL_PREFIX`, by which the watchers of all jobs on this machine tell it from a script's work.
    """

    def __init__(self) -> None:
        self._partial_name = PARTIAL_PREFIX + secrets.token_hex(6)
        self._numbers = itertools.count()
        self._lock: int | None = None
        self.aside_folder = SET_ASIDE / time.strftime("%Y-%m-%d_%H-%M-%S")
        self.newly_aside: list[str] = []
        """The names that have been set aside since the caller has last emptied this list."""
        _remove_abandoned_copies()
        with suppress(OSError):  # A directory that cannot be written fails only if a file arrives.
            self.new_path()

    @cached_property
    def _incoming(self) -> Path:
        record.FOLDER.mkdir(parents=True, exist_ok=True)
        folder = tempfile.mkdtemp(prefix=_INCOMING_PREFIX, dir=record.FOLDER)
        self._lock = os.open(folder, os.O_RDONLY)
        fcntl.flock(self._lock, fcntl.LOCK_SH)
        return Path(folder)

    def new_path(self) -> Path:
        """Returns a free path at which content can wait for its place."""
        return self._incoming / str(next(self._numbers))

    def close(self) -> None:
        if self._lock is not None:
            shutil.rmtree(self._incoming, ignore_errors=True)  # The script may have deleted it.
            os.close(self._lock)

    def put(self, source: Path, name: str) -> None:
        """Moves a file, a link or an empty folder to its name, whose parent must exist."""
        partial = self._partial_beside(name)
        try:
            if source.lstat().st_dev != partial.parent.stat().st_dev:
                # The move is then a copy, and the next start finds it by this link if this one is killed.
                self.new_path().with_suffix(_OF_LINK).symlink_to(partial.absolute())
            shutil.move(source, partial)
            partial.replace(name)
        finally:
            remove(partial)

    @contextmanager
    def editing(self, name: str) -> Iterator[Path]:
        """Yields a path through which a file can be changed in place."""
        partial = self._partial_beside(name)
        with suppress(OSError):  # Without hard links, only this agent's watcher knows who has written.
            os.link(name, partial)
        try:
            yield partial if partial.exists() else Path(name)
        finally:
            partial.unlink(missing_ok=True)

    def delete(self, name: str) -> None:
        """Deletes a file, a link or an empty folder."""
        partial = self._partial_beside(name)
        try:
            os.rename(name, partial)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            os.rmdir(name)  # A container cannot rename a folder of its image.
        if partial.is_dir() and not partial.is_symlink() and any(partial.iterdir()):
            partial.rename(name)  # The script has just written into it.
        else:
            remove(partial)

    def set_aside(self, name: str) -> None:
        """Moves an entry into `aside_folder`."""
        destination = self.path_aside(name)
        partial = Path(name).with_name(f"{self._partial_name}-aside")  # No start deletes a file of this name.
        shutil.move(name, partial)
        try:
            shutil.move(partial, destination)
        except OSError:
            partial.rename(name)
            raise

    def path_aside(self, name: str) -> Path:
        """Returns the path in `aside_folder` to which the caller moves or copies an entry."""
        sizes = self._sizes_aside
        sizes[self.aside_folder] = sizes.get(self.aside_folder, 0) + _size_of(Path(name))
        for folder in [folder for folder in sizes if folder != self.aside_folder]:
            if sum(sizes.values()) > _SHARE_OF_DISK * shutil.disk_usage(os.curdir).total:
                remove(folder)
                del sizes[folder]
        path = self.aside_folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        self.newly_aside.append(name)
        return free_name_beside(path, "later") if os.path.lexists(path) else path

    @cached_property
    def _sizes_aside(self) -> dict[Path, int]:
        """The size of each job's folder in `SET_ASIDE`, from the oldest."""
        return {folder: _size_of(folder) for folder in sorted(SET_ASIDE.glob("*"))}

    def _partial_beside(self, name: str) -> Path:
        return Path(name).with_name(self._partial_name)


def _size_of(path: Path) -> int:
    if path.is_symlink() or not path.is_dir():
        return path.lstat().st_size
    return sum(map(_size_of, path.iterdir()))


def _remove_abandoned_copies() -> None:
    """Deletes the incomplete copies of agents that were killed. A running agent holds a lock on its folder."""
    for folder in record.FOLDER.glob(f"{_INCOMING_PREFIX}*"):
        with suppress(BlockingIOError, FileNotFoundError):
            descriptor = os.open(folder, os.O_RDONLY)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for link in folder.glob(f"*{_OF_LINK}"):
                    link.readlink().unlink(missing_ok=True)
                shutil.rmtree(folder)
            finally:
                os.close(descriptor)
