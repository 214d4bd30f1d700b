"""The side channel of a simulated cluster, on which ranks read each other's status directly."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pushreduce.communication.interface.side_channel import MAX_HEADER_BYTES, SideChannel
from pushreduce.communication.simulated.exchange import CollectiveOperation, Exchange


class SimulatedSideChannel(SideChannel):
    """A simulated `SideChannel`. Simulated ranks have no threads, so nothing runs in the background."""

    is_instant = True

    def __init__(self, exchange: Exchange, rank: int) -> None:
        self._exchange, self._rank = exchange, rank
        self._others: dict[int, SimulatedSideChannel] = {}
        self._status: Callable[[], Any] | None = None
        self._num_gatherings = 0

    def connect(self, channels: dict[int, SimulatedSideChannel]) -> None:
        """Connects this channel to those of all ranks, which are given by rank."""
        self._others = {rank: channel for rank, channel in channels.items() if rank != self._rank}

    def gather_async(self, header: bytes) -> _Gathering:
        assert len(header) <= MAX_HEADER_BYTES
        key = ("side channel", self._num_gatherings)
        self._num_gatherings += 1
        meeting = self._exchange.meet(
            self._rank, key, "collective call", header, len(header), horovod_kind=None
        )
        return _Gathering(meeting, self._rank)

    def publish(self, status: Callable[[], Any], in_background: Callable[[], float]) -> None:
        self._status = status

    def statuses(self) -> dict[int, Any]:
        return {rank: other._status() for rank, other in self._others.items() if other._status is not None}


class _Gathering:
    def __init__(self, meeting: CollectiveOperation, rank: int) -> None:
        self._meeting, self._rank = meeting, rank

    def done(self) -> bool:
        return self._rank in self._meeting.seen_by

    def result(self) -> list[bytes]:
        return [self._meeting.values[rank] for rank in range(self._meeting.size)]
