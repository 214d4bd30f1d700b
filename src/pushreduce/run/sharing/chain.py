"""Passes a large file from host to host while it arrives, so that its copy takes as long for many hosts as for two."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from pushreduce.run.sharing.downloads import Downloads
from pushreduce.run.sharing.messages import CHUNK_BYTES, Chunk, Pull
from pushreduce.run.sharing.peer import Peer
from pushreduce.run.sharing.record import Record, chunk_at

_SECONDS_FOR_ANNOUNCEMENT = 2.0
"""The time by which the writer's announcement may reach this host later than the next one."""


def upstream_of(index: int, writer: Peer, peers: Sequence[Peer]) -> Peer:
    """Returns the host before the one at `index`, in the chain of receivers that begins with a writer."""

    def distance(position: int) -> int:
        return (position - writer.index) % (len(peers) + 1)

    receivers = [peer for peer in peers if peer.is_receiver and peer.disk != writer.disk]
    before = [peer for peer in receivers if distance(peer.index) < distance(index)]
    return max(before, key=lambda peer: distance(peer.index), default=writer)


class Chain:
    """Answers the next host's requests for the files of third hosts, whose `downloads` are given by position."""

    def __init__(self, downloads: Mapping[int, Downloads], record: Record) -> None:
        self._downloads = downloads
        self._record = record
        self._held: list[tuple[Peer, Pull, float]] = []

    def hold(self, peer: Peer, pull: Pull) -> None:
        self._held.append((peer, pull, time.monotonic()))

    def pass_on(self) -> None:
        """Answers the requests whose chunk has arrived, or will not."""
        still_held = []
        for peer, pull, asked_at in self._held:
            if (data := self._chunk_for(pull, asked_at)) is None:
                still_held.append((peer, pull, asked_at))
            else:
                peer.send(Chunk(pull.writer, pull.number, data))
        self._held = still_held

    def _chunk_for(self, pull: Pull, asked_at: float) -> bytes | None:
        if download := self._downloads[pull.writer].by_digest.get(pull.digest):
            has_arrived = download.is_complete or download.num_bytes >= pull.offset + CHUNK_BYTES
            return chunk_at(download.path, pull.offset) if has_arrived else None
        if name := self._record.file_with(pull.digest):
            return chunk_at(name, pull.offset)
        return b"" if time.monotonic() > asked_at + _SECONDS_FOR_ANNOUNCEMENT else None
