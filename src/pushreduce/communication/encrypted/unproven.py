"""Bounds the connections to a host's port that have not proved that they know the job's secret.

Anybody who reaches the port can open them, and each takes one of the process's files. gRPC can only turn new
connections away at a limit, which would keep true hosts out too. The oldest unproven ones are therefore ended, so that
there is room below that limit.
"""

from __future__ import annotations

import os
import resource
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from pushreduce.communication.encrypted.addresses import Address
from pushreduce.communication.runtime.sockets import borrowed, open_sockets, plain_ip

MAX_UNPROVEN = 128
_MAX_CONNECTIONS = 8192
"""Enough for all lanes of the most hosts that a job may have."""
_CHECK_SECONDS = 0.25


def max_connections() -> int:
    """Returns how many connections the port may have. A quarter of the process's files stays free for its work."""
    max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(max_files * 3 // 4, _MAX_CONNECTIONS)


def peer_of(connection: socket.socket) -> Address:
    """Returns the other end of a TCP connection."""
    ip, port, *_ = connection.getpeername()
    return Address(plain_ip(ip), port)


class UnprovenConnections:
    """Watches the connections to one port of this process."""

    def __init__(self) -> None:
        self.proven: set[Address] = set()
        """The other ends of the connections that carry a call, and so have shown a certificate of the job."""
        self._oldest_first: dict[str, Address] = {}
        """The other ends of the unproven connections at the last check, by the names of their sockets."""

    def watch(self, port: int, is_closed: threading.Event) -> None:
        """Keeps the bound until `is_closed` is set. It needs a thread, because it examines every open file."""
        while not is_closed.wait(_CHECK_SECONDS):
            with suppress(OSError):  # A script in this process may have used up the files for a moment.
                if len(os.listdir("/dev/fd")) > MAX_UNPROVEN:
                    self._end_surplus(port)

    def _end_surplus(self, port: int) -> None:
        """Ends all but `MAX_UNPROVEN`. The newest of each IP address stay, so one caller cannot crowd out another."""
        descriptors = open_sockets()
        found = {}
        for name, descriptor in descriptors.items():
            with suppress(OSError), _held(descriptor) as connection:  # It may be closed, or a listener.
                is_tcp = connection.family in (socket.AF_INET, socket.AF_INET6)
                if is_tcp and connection.getsockname()[1] == port and peer_of(connection) not in self.proven:
                    found[name] = peer_of(connection)
        self._oldest_first = {name: found[name] for name in (*self._oldest_first, *found) if name in found}
        counts = Counter[str]()
        place_within_ip = {}
        for name, peer in reversed(self._oldest_first.items()):
            counts[peer.host] += 1
            place_within_ip[name] = counts[peer.host]
        for name in sorted(place_within_ip, key=place_within_ip.__getitem__)[MAX_UNPROVEN:]:
            with suppress(OSError), _held(descriptors[name]) as connection:
                # gRPC may have used the descriptor again since. It closes the socket once that is shut down.
                if connection.family in (socket.AF_INET, socket.AF_INET6) and (
                    peer_of(connection) == found[name] and found[name] not in self.proven
                ):
                    connection.shutdown(socket.SHUT_RDWR)


@contextmanager
def _held(descriptor: int) -> Iterator[socket.socket]:
    """Yields a socket that stays the same even if its owner closes the descriptor meanwhile."""
    duplicate = os.dup(descriptor)
    try:
        with borrowed(duplicate) as connection:
            yield connection
    finally:
        os.close(duplicate)
