"""Lists, sends and receives files. The terminal and the helper use the same functions."""

from __future__ import annotations

import errno
import hashlib
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from pushreduce.run.directory.entries import (
    OWN_FOLDER,
    PARTIAL_PREFIX,
    is_environment_or_cache,
    replacing,
)
from pushreduce.run.ssh.helper.wire import Wire

_CHUNK_BYTES = 1 << 18
_PERMISSIONS = 0o777


class Stamp(NamedTuple):
    """What tells, without reading a file, whether it has changed on one machine."""

    size: int
    changed_ns: int
    """The time of the inode's last change. Unlike that of modification, no program can set it back."""
    inode: int = 0
    """The inode's number. Files that were written together can have equal times, and a link may lead to either."""

    def is_unchanged_since(self, earlier: Stamp | None) -> bool:
        """Returns whether the size and the time are as they were. Some file systems renumber their inodes."""
        return earlier is not None and (self.size, self.changed_ns) == (earlier.size, earlier.changed_ns)


def stamp_of(path: Path) -> Stamp | None:
    """Returns the stamp of a regular file or a link to one, and None for anything else."""
    try:
        facts = path.stat()
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return None
        raise
    return Stamp(facts.st_size, facts.st_ctime_ns, facts.st_ino) if stat.S_ISREG(facts.st_mode) else None


def entries_below(root: Path) -> Iterator[Path]:
    """Yields the entries below `root`, without pushreduce's states, environments and caches. It follows no link."""
    for folder, subfolders, names in os.walk(root):
        subfolders[:] = [
            name
            for name in subfolders
            if name != OWN_FOLDER and not is_environment_or_cache(Path(folder, name))
        ]
        for name in (*names, *subfolders):
            yield Path(folder, name)


def stamps_below(root: Path) -> dict[str, Stamp]:
    """Returns the files among `entries_below`, by their relative paths."""
    return {str(path.relative_to(root)): stamp for path in entries_below(root) if (stamp := stamp_of(path))}


def digest_of(path: Path) -> str:
    """Returns a hash of a file's content, and of whether it can be executed."""
    digest = hashlib.sha256(bytes([path.stat().st_mode & stat.S_IXUSR]))
    with path.open("rb") as file:
        return hashlib.file_digest(file, lambda: digest).hexdigest()


def remove_partial_files(folder: Path) -> None:
    """Removes what a killed process has left of the files that it was writing into a folder."""
    for path in folder.glob(f"{PARTIAL_PREFIX}*"):
        path.unlink()


def send(wire: Wire, path: Path, count_bytes: Callable[[int], object] = lambda _: None) -> None:
    """Sends a file's permissions, time and content. Its name is not sent, so only the receiver decides on its place."""
    with path.open("rb") as file:
        facts = os.fstat(file.fileno())
        wire.write_json([facts.st_mode, facts.st_mtime_ns])
        while chunk := file.read(_CHUNK_BYTES):
            wire.write(chunk)
            count_bytes(len(chunk))
    wire.write(b"")


def receive(wire: Wire, path: Path, count_bytes: Callable[[int], object] = lambda _: None) -> None:
    """Stores what `send` has sent. The file keeps its time, by which scripts find their newest checkpoint."""
    mode, modified_ns = wire.read_json()
    with replacing(path) as file:
        os.fchmod(file.fileno(), mode & _PERMISSIONS)
        while chunk := wire.read():
            file.write(chunk)
            count_bytes(len(chunk))
    os.utime(path, ns=(modified_ns, modified_ns))
