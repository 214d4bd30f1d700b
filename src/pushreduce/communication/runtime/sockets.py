"""Finds the process's sockets among its open files, because gloo, NCCL and MPI do not hand out theirs."""

from __future__ import annotations

import os
import socket
import stat
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_BYTES_ACKED = struct.Struct("=120xQ")
"""The field `tcpi_bytes_acked` of Linux's `struct tcp_info`."""


def open_sockets() -> dict[str, int]:
    """Returns the file descriptors by the sockets' names, which unlike the descriptors are not used again."""
    found = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            if stat.S_ISSOCK((status := os.fstat(descriptor)).st_mode):
                found[f"socket:[{status.st_ino or -descriptor}]"] = descriptor  # macOS numbers no TCP socket.
    return found


def plain_ip(ip: str) -> str:
    """Returns an IP address without a zone, and one of IPv4 in its usual form."""
    return ip.partition("%")[0].removeprefix("::ffff:")


class Borrowed(socket.socket):
    """A socket that is only being examined, so Python is not its owner."""


@contextmanager
def borrowed(descriptor: int) -> Iterator[socket.socket]:
    # With this type, Python leaves the socket's blocking mode alone even after `socket.setdefaulttimeout`.
    examined = Borrowed(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=descriptor)
    try:
        yield examined
    finally:
        examined.detach()


def bytes_delivered(*, to_other_hosts: bool) -> dict[str, int]:
    """Returns the bytes that each open TCP connection has delivered, without headers, by the name of its socket.

    Args:
        to_other_hosts: whether to leave out the connections within this host.
    """
    if sys.platform != "linux":  # Other systems do not count them in this way.
        return {}
    found = {}
    for name, descriptor in open_sockets().items():
        # It may be closed, listening, or not for TCP.
        with suppress(OSError), borrowed(descriptor) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
            peer = connection.getpeername()[0]
            is_local = peer == connection.getsockname()[0] or peer.removeprefix("::ffff:").startswith("127.")
            if len(info) == _BYTES_ACKED.size and not (to_other_hosts and is_local):
                (found[name],) = _BYTES_ACKED.unpack(info)
    return found
