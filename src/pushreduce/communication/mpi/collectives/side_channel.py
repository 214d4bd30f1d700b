"""The side channel over MPI. Its all-gathers are non-blocking MPI collectives."""

from __future__ import annotations

import os
from typing import Any

import numpy as np

from pushreduce.communication.interface.side_channel import MAX_HEADER_BYTES
from pushreduce.communication.mpi.startup.mpi_settings import TIME_LIMIT_VARIABLE, time_limit_seconds
from pushreduce.communication.runtime.status_channel import StatusChannel

_LENGTH_BYTES = 2


class MPISideChannel(StatusChannel):
    """A `SideChannel` over MPI. The constructor is collective.

    Args:
        ranks: an mpi4py communicator, which is duplicated.
    """

    def __init__(self, ranks: Any) -> None:
        super().__init__(ranks, time_limit_seconds(os.environ), TIME_LIMIT_VARIABLE)

    def gather_async(self, header: bytes) -> _Gathering:
        assert len(header) <= MAX_HEADER_BYTES
        return _Gathering(self._ranks, header)


class _Gathering:
    """An all-gather in flight. Every header is padded to the same length, so that one round trip is enough."""

    def __init__(self, ranks: Any, header: bytes) -> None:
        padded = len(header).to_bytes(_LENGTH_BYTES, "little") + header.ljust(MAX_HEADER_BYTES, b"\0")
        self._sent = np.frombuffer(padded, np.uint8)
        self._received = np.empty((ranks.size, len(padded)), np.uint8)
        self._request = ranks.Iallgather(self._sent, self._received)

    def done(self) -> bool:
        return self._request.Test()

    def result(self) -> list[bytes]:
        rows = [row.tobytes() for row in self._received]
        return [row[_LENGTH_BYTES:][: int.from_bytes(row[:_LENGTH_BYTES], "little")] for row in rows]
