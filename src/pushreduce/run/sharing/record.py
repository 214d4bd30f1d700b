"""The versions of the shared entries that this host has. A file keeps them for the next start until a job finishes."""

from __future__ import annotations

import hashlib
import os
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.entries import OWN_FOLDER, folders_of, replacing
from pushreduce.run.sharing.messages import CHUNK_BYTES, EARLIER, Kind, key_of

FOLDER = Path(OWN_FOLDER, "sharing")
PATH = FOLDER / "record.jsonl"
_RECEIVED = FOLDER / "received.jsonl"
"""The entries that finished jobs have brought. They are not this host's own, so a later job may replace them."""
_OF_FINISHED_JOBS = FOLDER / "received_code.jsonl", _RECEIVED
_ENDS_OF_SAVING = ("cleared", "saved")
"""The kinds that only take away a folder's "saving", and so are not kept."""
_FORMAT = 1
_SPARE_ENTRIES = 1000
HERE = -1
"""The author of what has been written on this host. Any other is the index of a host in the worker group."""
UNKNOWN = -2
"""The author of the entries from an earlier start."""


class _Header(msgspec.Struct):
    """The line that precedes entries in a file. The earliest files have none, and are in the first format."""

    format: int


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One version of a name.

    A file is "awaited" if another host has announced it, and this one has none yet. A checkpoint's folder is "saving"
    while a rank waits for its files to be copied, and so may not have written the rest. Afterwards it is "saved".
    """

    path: bytes
    kind: Kind | Literal["awaited", "saving", "saved"]
    modified_ns: int = 0
    size: int = 0
    digest: bytes = b""
    """As in `Change`. A file's is empty until it has been read."""
    checkpoint: bytes = b""
    """As in `Change`."""
    is_received: bool = False
    is_kept: bool = False
    """Whether another host has written the name too, so that each keeps its version."""
    author: int = UNKNOWN
    epoch: int = EARLIER
    follows: int = EARLIER
    """As in `Change`. Like the remaining fields, it holds only for one start of the script."""
    replaces: bytes = b""
    inode: int = 0
    mode: int = 0
    is_open: bool = False
    """Whether the script has kept the file open for writing."""

    @property
    def name(self) -> str:
        return os.fsdecode(self.path)

    def is_on_disk(self) -> bool:
        """Returns whether the name still has this version."""
        facts = facts_of(self.name)
        kind = "file" if self.kind == "withheld" else self.kind
        if facts is None or kind != kind_of(facts):
            return False
        return kind != "file" or (facts.st_size, facts.st_mtime_ns) == (self.size, self.modified_ns)


class Record:
    """The latest entry of each key. See `Change.key`."""

    def __init__(self) -> None:
        self._entries: dict[str, Entry] = {}
        self._names_by_digest: dict[bytes, set[str]] = {}
        self._digests: dict[tuple[int, int, int], bytes] = {}
        """The digests of the files that have been read, by their inodes, sizes and times, which outlast a renaming."""
        self._unsaved: list[Entry] = []
        self._received = {entry.name: entry for path in _OF_FINISHED_JOBS for entry in _read(path)}
        self.began_ns = time.time_ns()
        self.lent: set[str] = set()
        """The files that this agent may have read since the watcher has last looked."""
        stored = _read(PATH)
        for entry in stored:
            self._put(
                replace(entry, author=UNKNOWN, epoch=EARLIER, follows=EARLIER, inode=0, mode=0, is_open=False)
            )
        self._num_stored = len(stored)
        """The number of entries in the file, including those that later ones have replaced."""

    def __iter__(self) -> Iterator[Entry]:
        return iter(list(self._entries.values()))

    def get(self, key: str) -> Entry | None:
        return self._entries.get(key)

    def is_received(self, name: str) -> bool:
        """Returns whether a name has another host's version, which may be from a finished job."""
        entries = self._entries.get(name), self._received.get(name)
        return any(entry and entry.is_received and entry.is_on_disk() for entry in entries)

    def is_new(self, facts: os.stat_result) -> bool:
        """Returns whether a file has been written since the start. Either of its times may mislead."""
        return min(facts.st_mtime_ns, facts.st_ctime_ns) > self.began_ns

    def has_noted(self, name: str) -> bool:
        """Returns whether the record has the present state of a name, with its permissions."""
        entry, facts = self._entries.get(name), facts_of(name)
        if entry is None or facts is None:
            return entry is not None and entry.kind == "deleted"
        is_relinked = entry.kind == "link" and entry.modified_ns != facts.st_mtime_ns
        return entry.is_on_disk() and not is_relinked and entry.mode in (0, facts.st_mode)

    def is_modified(self, name: str) -> bool:
        """Returns whether a file differs from its entry, or without one from what it was at the start."""
        facts = facts_of(name)
        return facts is not None and (
            not self.has_noted(name) if name in self._entries else self.is_new(facts)
        )

    def put(self, entry: Entry) -> None:
        self._put(entry)
        self._unsaved.append(entry)

    def _put(self, entry: Entry) -> None:
        key = key_of(entry.name, entry.kind)
        if (old := self._entries.pop(key, None)) is not None and old.digest in self._names_by_digest:
            self._names_by_digest[old.digest].discard(key)
            if not self._names_by_digest[old.digest]:
                del self._names_by_digest[old.digest]
        if entry.kind not in _ENDS_OF_SAVING:
            self._entries[key] = entry
        if entry.kind == "file" and entry.digest:
            self._names_by_digest.setdefault(entry.digest, set()).add(key)

    def note_vanished(self, folders: Iterable[str], modified_ns: int) -> list[str]:
        """Notes which entries have gone with some folders, and returns their names."""
        folders = set(folders)
        present = (entry for entry in self if entry.kind not in ("deleted", "saving"))
        below = (entry for entry in present if not folders.isdisjoint(folders_of(entry.name)))
        gone = [entry for entry in below if facts_of(entry.name) is None]
        for entry in gone:
            self.put(Entry(entry.path, "deleted", modified_ns))
        return [entry.name for entry in gone]

    def save(self) -> None:
        """Appends the new entries to the file, and compacts that if most of its entries have been replaced."""
        if not self._unsaved:
            return
        FOLDER.mkdir(parents=True, exist_ok=True)
        with PATH.open("ab") as file:
            # The first line end parts them from a line that a killed host has left unfinished.
            file.write(b"\n" + _lines_of(self._unsaved))
        self._num_stored += len(self._unsaved)
        self._unsaved = []
        if self._num_stored > 2 * len(self._entries) + _SPARE_ENTRIES:
            # The file also has the entries of any other agent in this directory.
            latest = {key_of(entry.name, entry.kind): entry for entry in _read(PATH)}
            with replacing(PATH) as file:
                file.write(_lines_of(entry for entry in latest.values() if entry.kind not in _ENDS_OF_SAVING))
            self._num_stored = len(self._entries)

    def names_with(self, digest: bytes) -> list[str]:
        """Returns the files whose entries have a digest, even if they have changed since."""
        return sorted(self._names_by_digest.get(digest, ()))

    def file_with(self, digest: bytes) -> str | None:
        """Returns a shared file that has the content with a digest."""
        name = next((name for name in self.names_with(digest) if self._entries[name].is_on_disk()), None)
        self.lent.add(name or "")
        return name

    def has_content(self, name: str, size: int, digest: bytes) -> bool:
        """Returns whether a name is a file with some content. It reads the file if it must."""
        facts = facts_of(name)
        if facts is None or kind_of(facts) != "file" or facts.st_size != size:
            return False
        entry = self._entries.get(name)
        if entry is not None and entry.digest and entry.is_on_disk():
            return entry.digest == digest
        if not self.known_digest(facts):
            self.lent.add(name)
            self.remember_digest(facts, digest_of(name))
        return self.known_digest(facts) == digest

    def known_digest(self, facts: os.stat_result) -> bytes:
        """Returns the digest of a file that has been read under any name, or b""."""
        return self._digests.get((facts.st_ino, facts.st_size, facts.st_mtime_ns), b"")

    def remember_digest(self, facts: os.stat_result, digest: bytes) -> None:
        self._digests[facts.st_ino, facts.st_size, facts.st_mtime_ns] = digest


def remove() -> None:
    """Deletes the record of a job that has finished, unless another one is running, and any empty folder above it."""
    with suppress(OSError):  # Other commands may have their files there, and the disk may be read-only.
        paths = *_OF_FINISHED_JOBS, PATH
        if PATH.exists() and set(FOLDER.iterdir()).issubset(paths):
            entries = {entry.path: entry for path in paths for entry in _read(path)}.values()
            received = [each for each in entries if each.is_received and each.digest and each.is_on_disk()]
            for path in paths:
                path.unlink(missing_ok=True)
            if received:
                with replacing(_RECEIVED) as file:
                    file.write(_lines_of(received))
        os.removedirs(FOLDER)


def _read(path: Path) -> list[Entry]:
    """Returns the entries in a file, which need not exist. It raises UsageError if they cannot be read."""
    entries = []
    try:
        for line in path.read_bytes().splitlines() if path.exists() else ():
            if not line.endswith(b"}"):  # A killed host has left it unfinished.
                continue
            if not line.startswith(b'{"format"'):
                entries.append(msgspec.json.decode(line, type=Entry))
            elif msgspec.json.decode(line, type=_Header).format > _FORMAT:
                raise UsageError(
                    f"a later version of pushreduce has written {path}: upgrade, or delete that file"
                )
    except msgspec.DecodeError as error:
        raise UsageError(
            f"{path} is damaged ({error}): delete it, and copy the last checkpoint to any host that lacks it"
        ) from error
    return entries


def _lines_of(entries: Iterable[Entry]) -> bytes:
    return msgspec.json.Encoder().encode_lines([_Header(_FORMAT), *entries])


def facts_of(name: str) -> os.stat_result | None:
    """Returns what the system knows of an entry, without following a link, or None if there is none."""
    try:
        return os.lstat(name)
    except FileNotFoundError, NotADirectoryError:
        return None


def kind_of(facts: os.stat_result) -> Kind | None:
    """Returns None for an entry that cannot travel, such as a pipe."""
    kinds: dict[int, Kind] = {stat.S_IFREG: "file", stat.S_IFDIR: "folder", stat.S_IFLNK: "link"}
    return kinds.get(stat.S_IFMT(facts.st_mode))


def digest_of(name: str) -> bytes:
    with open(name, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def chunks_of(path: str | Path) -> Iterator[bytes]:
    with open(path, "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


def chunk_at(path: str | Path, offset: int) -> bytes:
    """Returns one chunk of a file, or b"" if that has just been deleted."""
    try:
        with open(path, "rb") as file:
            return os.pread(file.fileno(), CHUNK_BYTES, offset)
    except FileNotFoundError:
        return b""
