"""The agent's side of `communication/runtime/file_gate`: it takes the requests of the ranks that find changes."""

from __future__ import annotations

import glob
import os
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from pushreduce.communication.runtime.file_gate import ATTACH, REQUEST

_CREDENTIALS = struct.Struct("iII")
"""Linux's `struct ucred`, which begins with the ID of the process."""


class WaitingRank(NamedTuple):
    """A rank that waits before a collective call, or before it opens the file with an `identity`."""

    connection: socket.socket
    process_id: int
    request: int
    local_rank: int
    identity: tuple[int, int]

    def release(self) -> None:
        with self.connection, suppress(OSError):  # The rank may have been interrupted.
            self.connection.sendall(b"\0")


class GateServer:
    """Listens at `path` until it is closed.

    Args:
        descriptors: What a rank needs to pass without asking: the queue of notifications, and the board.
        rank_ids: Gets the processes that use the gate.
        on_wait: Gets each rank that waits. It is called in another thread.
    """

    def __init__(
        self,
        path: str,
        descriptors: Sequence[int],
        rank_ids: list[int],
        on_wait: Callable[[WaitingRank], object],
    ) -> None:
        self._path = path
        self._descriptors = descriptors
        self._on_wait = on_wait
        self._rank_ids = rank_ids
        self._connections: list[socket.socket] = []
        """Those of the waiting ranks. They outlast `close`, so that the agent ends a rank before that can fail."""
        self._listener = socket.create_server(path, family=socket.AF_UNIX)
        self._thread = threading.Thread(target=self._serve, name="file gate", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:  # It has been closed.
                return
            with suppress(ConnectionError, struct.error):  # The rank has been killed.
                self._take(connection)

    def _take(self, connection: socket.socket) -> None:
        request, local_rank, device, inode = REQUEST.unpack(connection.recv(REQUEST.size, socket.MSG_WAITALL))
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        process_id = _CREDENTIALS.unpack(credentials)[0]
        if request != ATTACH:
            self._connections = [connection, *(each for each in self._connections if each.fileno() >= 0)]
            self._on_wait(WaitingRank(connection, process_id, request, local_rank, (device, inode)))
            return
        with connection:
            self._rank_ids.append(process_id)
            socket.send_fds(connection, [b"\0"], self._descriptors)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        for path in self._path, *glob.glob(f"{glob.escape(self._path)}-*"):  # The others are stand-ins.
            os.unlink(path)
