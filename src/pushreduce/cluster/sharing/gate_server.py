"""The agent's side of `communication/runtime/file_gate`: it takes the requests of the ranks that find changes."""

from __future__ import annotations

import os
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from pushreduce.communication.runtime.file_gate import ATTACH, PASS_AND_COUNT, REQUEST

_CREDENTIALS = struct.Struct("iII")
"""Linux's `struct ucred`, which begins with the ID of the process."""


class WaitingRank(NamedTuple):
    """A rank that waits before a collective call."""

    connection: socket.socket
    local_rank: int
    is_counted: bool
    """Whether that is a call over all ranks."""

    def release(self) -> None:
        with self.connection, suppress(OSError):  # The rank may have been interrupted.
            self.connection.sendall(b"\0")


class GateServer:
    """Listens at `path` until it is closed.

    Args:
        descriptors: What a rank needs to pass without asking: the queue of notifications, and the board.
        on_wait: Gets each rank that waits. It is called in another thread.
    """

    def __init__(
        self, path: str, descriptors: Sequence[int], on_wait: Callable[[WaitingRank], object]
    ) -> None:
        self._path = path
        self._descriptors = descriptors
        self._on_wait = on_wait
        self.process_ids: list[int] = []
        """The processes that use the gate."""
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
        request, local_rank = REQUEST.unpack(connection.recv(REQUEST.size, socket.MSG_WAITALL))
        if request != ATTACH:
            self._on_wait(WaitingRank(connection, local_rank, is_counted=request == PASS_AND_COUNT))
            return
        with connection:
            credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            self.process_ids.append(_CREDENTIALS.unpack(credentials)[0])
            socket.send_fds(connection, [b"\0"], self._descriptors)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        os.unlink(self._path)
