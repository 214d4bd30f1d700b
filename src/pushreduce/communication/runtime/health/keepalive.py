"""Keeps the job's idle TCP connections open, which firewalls and NAT gateways would forget after a few minutes.

gloo, NCCL, torch's store and MPI do not hand out their sockets, so these are found among the process's open files. A
listening socket passes its options on to the connections that it accepts later, and probes from one end are enough.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

_IDLE_SECONDS = 30
_NUM_PROBES = 127
"""This is Linux's maximum. The probes must not end a connection, because the heartbeat decides when a host is lost."""


@contextmanager
def for_new_sockets() -> Iterator[None]:
    """Enables keepalive on the sockets that the process opens during the block."""
    before = _open_sockets()
    yield
    _enable(descriptor for name, descriptor in _open_sockets().items() if name not in before)


def for_port(port: int) -> None:
    """Enables keepalive on the process's sockets that have this port at either end."""
    _enable(_open_sockets().values(), port)


def _open_sockets() -> dict[str, int]:
    """Returns the file descriptors by the sockets' names, which unlike the descriptors are not used again."""
    found = {}
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if (name := os.readlink(f"/proc/self/fd/{descriptor}")).startswith("socket:"):
                found[name] = int(descriptor)
    return found


def _enable(descriptors: Iterable[int], port: int | None = None) -> None:
    for descriptor in descriptors:
        with suppress(OSError), _borrowed(descriptor) as each:  # It may have been closed, or not use TCP.
            is_frequent = each.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= _IDLE_SECONDS
            if is_frequent and each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
                continue
            if port is None or port == each.getsockname()[1] or port == each.getpeername()[1]:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE_SECONDS)
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _IDLE_SECONDS)
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _NUM_PROBES)
                each.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    # With this type, Python leaves the socket's blocking mode alone even after `socket.setdefaulttimeout`.
    borrowed = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()
