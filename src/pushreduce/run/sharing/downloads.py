"""Gets the content of another host's files: from this host's own disk if it is there, and otherwise in chunks."""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
import shutil
from collections import deque
from collections.abc import Iterable
from pathlib import Path

from pushreduce.run.sharing.disk import Disk
from pushreduce.run.sharing.messages import CHUNK_BYTES, Change, Chunk, Pull
from pushreduce.run.sharing.peer import Peer
from pushreduce.run.sharing.record import Record, chunks_of
from pushreduce.run.sharing.scope import Scope

_MAX_PULLED_BYTES = 4 << 20
"""The content that may be on its way. It must exceed what a link carries in a round trip."""
_MAX_PULLS = 1024
_MAX_DIRECT_BYTES = 1 << 20
"""The size up to which a file comes from its writer, because a further hop would cost more than it saves."""


class Download:
    """The content of one file, as far as it has arrived."""

    def __init__(self, change: Change, path: Path, source: Peer) -> None:
        self.change = change
        self.source = source
        self.path = path
        self.num_bytes = 0
        self.num_pulled = 0
        """The number of bytes that are here or have been asked for."""
        self._hasher = hashlib.sha256()
        path.write_bytes(b"")

    @property
    def is_complete(self) -> bool:
        return self.num_bytes >= self.change.size

    @property
    def is_right(self) -> bool:
        return self._hasher.digest() == self.change.digest

    def append(self, chunks: Iterable[bytes]) -> None:
        with self.path.open("ab") as file:
            for chunk in chunks:
                self.num_bytes += len(chunk)
                self._hasher.update(chunk)
                file.write(chunk)
            # A power failure must not leave a part under the real name. The next start repairs a small file.
            if self.is_complete and self.num_pulled > CHUNK_BYTES:
                file.flush()
                os.fsync(file.fileno())


class Downloads:
    """The content that one host has announced, by its digest.

    Args:
        upstream: The host that passes large files on to this one, so that their writer sends them only once.
    """

    def __init__(self, writer: Peer, upstream: Peer, disk: Disk, record: Record, scope: Scope) -> None:
        self._writer = writer
        self._upstream = upstream
        self._source = upstream
        """The host from which the next large file comes."""
        self._disk = disk
        self._record = record
        self._scope = scope
        self.by_digest: dict[bytes, Download] = {}
        self._to_pull: deque[Download] = deque()
        self._pulls: dict[int, tuple[Download, Peer, int]] = {}
        """The unanswered requests by their numbers, each with the host that it has gone to and its length."""
        self._numbers = itertools.count()
        self._pulled_bytes = 0
        self._spoilt: set[bytes] = set()
        """The digests whose content has been wrong once, and is now taken only from the other host."""
        self.missing_bytes = 0
        self.num_received_bytes = 0

    @property
    def current(self) -> Change | None:
        """The file whose content is arriving, if any."""
        return next((download.change for download, _, _ in self._pulls.values()), None)

    def begin(self, change: Change) -> None:
        """Begins to get a file's content. It raises OSError if the disk has no room for it."""
        if change.digest in self.by_digest:
            return
        path = self._disk.new_path()
        if change.size + self.missing_bytes > shutil.disk_usage(path.parent).free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), change.name)
        if not self.missing_bytes:
            self._source = self._upstream
        source = self._source if change.size > _MAX_DIRECT_BYTES else self._writer
        download = Download(change, path, source)
        try:
            if change.digest not in self._spoilt:
                self._fill_from_here(download)
        except FileNotFoundError:
            pass  # The script has just deleted the source, so the content is pulled.
        except OSError:
            path.unlink()
            raise
        if download.is_complete and not download.is_right:  # The source has changed while it was read.
            download = Download(change, path, source)
        download.num_pulled = download.num_bytes
        self.by_digest[change.digest] = download
        if not download.is_complete:
            self.missing_bytes += change.size - download.num_bytes
            self._to_pull.append(download)
            self._pull()

    def _fill_from_here(self, download: Download) -> None:
        change = download.change
        if len(change.tail) == change.size:
            download.append([change.tail])
        elif source := self._source_of(change.digest) or self._former_file(change):
            download.append(chunks_of(source))
        elif change.base and (source := self._source_of(change.base)):
            download.append(chunks_of(source))
            download.append([change.tail])

    def _source_of(self, digest: bytes) -> Path | str | None:
        download = self.by_digest.get(digest)
        return download.path if download and download.is_complete else self._record.file_with(digest)

    def _former_file(self, change: Change) -> str | None:
        name = os.fsdecode(change.former_path)
        is_same = self._scope.includes(name) and self._record.has_content(name, change.size, change.digest)
        return name if is_same else None

    def _pull(self) -> None:
        while self._to_pull and self._pulled_bytes < _MAX_PULLED_BYTES and len(self._pulls) < _MAX_PULLS:
            download = self._to_pull[0]
            length = min(CHUNK_BYTES, download.change.size - download.num_pulled)
            if length <= 0 or not self._is_wanted(download):
                self._to_pull.popleft()
                continue
            if self._source is self._writer and download.num_pulled == download.num_bytes:
                download.source = self._writer
            number = next(self._numbers)
            download.source.send(
                Pull(self._writer.index, number, download.change.digest, download.num_pulled)
            )
            download.num_pulled += length
            self._pulls[number] = download, download.source, length
            self._pulled_bytes += length

    def is_under_way(self, download: Download) -> bool:
        return self._is_wanted(download) and not download.is_complete

    def _is_wanted(self, download: Download) -> bool:
        return self.by_digest.get(download.change.digest) is download

    def take(self, chunk: Chunk) -> bytes | None:
        """Stores the answer to a request. Returns its digest if the writer no longer has that content."""
        download, source, length = self._pulls.pop(chunk.number)
        self._pulled_bytes -= length
        try:
            if not self._is_wanted(download) or source is not download.source:
                return None
            if len(chunk.data) == length:
                self._store(download, chunk.data)
            elif source is self._writer:
                self.drop(download.change.digest)
                return download.change.digest
            else:  # The upstream host does not take this file, and probably not the next ones either.
                download.source = self._source = self._writer
                download.num_pulled = download.num_bytes
                self._to_pull.appendleft(download)
            return None
        finally:
            self._pull()

    def _store(self, download: Download, data: bytes) -> None:
        change = download.change
        self.missing_bytes -= len(data)
        self.num_received_bytes += len(data)
        try:
            download.append([data])
        except OSError as error:
            self.drop(change.digest)
            raise OSError(error.errno, error.strerror, change.name) from error
        if download.is_complete and not download.is_right:
            self.drop(change.digest)
            if change.digest in self._spoilt:
                raise OSError(errno.EIO, "its content differs each time that it is read", change.name)
            self._spoilt.add(change.digest)

    def drop(self, digest: bytes) -> None:
        download = self.by_digest.pop(digest)
        self.missing_bytes -= download.change.size - download.num_bytes
        download.path.unlink(missing_ok=True)
