"""Gets the content of another host's files: from this host's own disk if it is there, and otherwise in chunks."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
from collections import deque
from collections.abc import Iterable
from pathlib import Path

from pushreduce.cluster.sharing.disk import Disk
from pushreduce.cluster.sharing.messages import CHUNK_BYTES, Change, Pull
from pushreduce.cluster.sharing.peer import Peer
from pushreduce.cluster.sharing.record import Record, chunks_of
from pushreduce.cluster.sharing.scope import Scope

_MAX_PULLED_BYTES = 4 << 20
"""The content that may be on its way. It must exceed what a link carries in a round trip."""
_MAX_PULLS = 1024


class Download:
    """The content of one file, as far as it has arrived."""

    def __init__(self, change: Change, path: Path) -> None:
        self.change = change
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
            if (
                self.is_complete and self.num_pulled
            ):  # A power failure must not leave a part under the real name.
                file.flush()
                os.fsync(file.fileno())


class Downloads:
    """The content that comes from one host, by its digest."""

    def __init__(self, peer: Peer, disk: Disk, record: Record, scope: Scope) -> None:
        self._peer = peer
        self._disk = disk
        self._record = record
        self._scope = scope
        self.by_digest: dict[bytes, Download] = {}
        self._to_pull: deque[Download] = deque()
        self._pulls: deque[tuple[Download, int]] = deque()
        """The unanswered requests, with their lengths."""
        self._pulled_bytes = 0
        self._spoilt: set[bytes] = set()
        """The digests whose content has been wrong once, and is now taken only from the other host."""
        self.missing_bytes = 0
        self.num_received_bytes = 0

    @property
    def current(self) -> Change | None:
        """The file whose content is arriving, if any."""
        return self._pulls[0][0].change if self._pulls else None

    def begin(self, change: Change) -> None:
        """Begins to get a file's content. It raises OSError if the disk has no room for it."""
        if change.digest in self.by_digest:
            return
        path = self._disk.new_path()
        if change.size + self.missing_bytes > shutil.disk_usage(path.parent).free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), change.name)
        download = Download(change, path)
        try:
            if change.digest not in self._spoilt:
                self._fill_from_here(download)
        except FileNotFoundError:
            pass  # The script has just deleted the source, so the content is pulled.
        except OSError:
            path.unlink()
            raise
        if download.is_complete and not download.is_right:  # The source has changed while it was read.
            download = Download(change, path)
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
            self._peer.send(Pull(download.change.digest, download.num_pulled))
            download.num_pulled += length
            self._pulls.append((download, length))
            self._pulled_bytes += length

    def _is_wanted(self, download: Download) -> bool:
        return self.by_digest.get(download.change.digest) is download

    def take(self, data: bytes) -> bytes | None:
        """Stores the answer to the oldest request. Returns its digest if the other host no longer has that content."""
        download, length = self._pulls.popleft()
        self._pulled_bytes -= length
        digest = download.change.digest
        try:
            if self._is_wanted(download):
                if len(data) != length:
                    self.drop(digest)
                    return digest
                self._store(download, data)
        finally:
            self._pull()
        return None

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
