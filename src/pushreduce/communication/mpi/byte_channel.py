"""The byte channel over MPI: non-blocking sends, and receives that start when a message is announced."""

from __future__ import annotations

import threading
from collections import deque

import mpi4py
import numpy as np

from pushreduce.communication.interface.side_channel import ByteChannel
from pushreduce.communication.runtime.health import shutdown

mpi4py.rc.initialize = False  # `mpi_start.py` initialises MPI after it has set the environment.
from mpi4py import MPI  # noqa: E402


class MPIByteChannel(ByteChannel):
    """A `ByteChannel` over MPI. The constructor is collective.

    Args:
        ranks: the MPI communicator of all ranks, which is duplicated.
    """

    def __init__(self, ranks: MPI.Intracomm) -> None:
        self._ranks = ranks.Dup()
        self._sending: list[tuple[MPI.Request, bytes]] = []
        self._receiving: dict[int, deque[tuple[MPI.Request, bytearray]]] = {}
        self._num_sent = np.zeros(ranks.size, np.int64)
        self._num_received = 0
        self._lock = threading.Lock()  # The user's thread may still be polling when the process shuts down.
        self._is_closed = False
        shutdown.before_shut_down(self._close, first=True)

    def send(self, to: int, message: bytes) -> None:
        with self._lock:
            if not self._is_closed:
                self._sending.append((self._ranks.Isend(message, to), message))
                self._num_sent[to] += 1

    def receive(self) -> list[tuple[int, bytes]]:
        return [(sender, bytes(message)) for sender, message in self.receive_buffers()]

    def receive_buffers(self) -> list[tuple[int, bytearray]]:
        """Does the same as `receive`, without copying the messages."""
        with self._lock:
            return [] if self._is_closed else self._advance()

    def _advance(self) -> list[tuple[int, bytearray]]:
        if self._sending:  # A single call tests all, because each call may sleep.
            MPI.Request.Testsome([request for request, _ in self._sending])
            self._sending = [each for each in self._sending if each[0] != MPI.REQUEST_NULL]
        status = MPI.Status()
        while (announced := self._ranks.Improbe(status=status)) is not None:
            buffer = bytearray(status.Get_count(MPI.BYTE))
            self._receiving.setdefault(status.source, deque()).append((announced.Irecv(buffer), buffer))
        arrived = []
        for source, queue in self._receiving.items():
            # A short message may complete before a long one that preceded it.
            while queue and queue[0][0].Test():
                arrived.append((source, queue.popleft()[1]))
        self._num_received += len(arrived)
        return arrived

    def _close(self) -> None:
        """Receives and drops the messages in flight, since MPI complains about unreceived ones or waits for them."""
        with self._lock:
            self._is_closed = True
        totals = np.empty_like(self._num_sent)
        counting = self._ranks.Iallreduce(self._num_sent, totals)
        while not counting.Test() or self._sending or self._num_received < totals[self._ranks.rank]:
            self._advance()
        self._ranks.Free()
