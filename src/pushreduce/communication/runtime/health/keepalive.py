"""Keeps the job's TCP connections open while they are idle and during an outage.

Firewalls and NAT gateways forget an idle connection after a few minutes. During an outage, Linux doubles the pause
between retransmissions up to two minutes, and gives up after about 15.

gloo, NCCL, torch's store and MPI do not hand out their sockets, so these are found among the process's open files. A
listening socket passes its options on to the connections that it accepts later. Probes from one end are enough, but
each end retransmits by its own options.
"""

from __future__ import annotations

import gc
import socket
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain

from pushreduce.communication.runtime.sockets import Borrowed, borrowed, open_sockets, plain_ip

_IDLE_SECONDS = 30
_NUM_PROBES = 127
"""The number of unanswered keepalive probes that end a connection.

This is Linux's maximum. The probes must not end a connection, because the heartbeat decides when a host is lost.
"""
_LONGEST_TIMEOUT_MILLISECONDS = 2**31 - 1
_TCP_RTO_MAX_MS = 44
_LONGEST_PAUSE_MILLISECONDS = 4000


@contextmanager
def for_new_sockets(
    *, opens_listener: bool = False, peers: Collection[str] = (), outlasts_outages: bool = False
) -> Iterator[list[str]]:
    """Enables keepalive on the listeners that a library opens during the block, and on what they have accepted.

    The script's threads may open sockets meanwhile, so other connections and Python's own sockets are left alone.
    It yields a list, which after the block holds the names of the library's sockets.

    Args:
        opens_listener: whether the library always does. If only one is found, that saves the search for its owner.
        peers: addresses to which new connections count as well, for a library that closes its listeners.
        outlasts_outages: whether the connections also keep retransmitting, and at short intervals.
    """
    before = open_sockets()
    names: list[str] = []
    yield names
    opened = {descriptor: name for name, descriptor in open_sockets().items() if name not in before}
    new = _ends(opened)
    if peers or sum(peer is None for _, peer in new.values()) > opens_listener:
        for descriptor in _held_by_python():
            new.pop(descriptor, None)
    ports = {port for port, peer in new.values() if peer is None}
    chosen = [
        descriptor for descriptor, (port, peer) in new.items() if port in ports or (peer and peer[0] in peers)
    ]
    _enable(chosen, outlasts_outages=outlasts_outages)
    names.extend(opened[descriptor] for descriptor in chosen)


def for_server(host: str, port: int) -> None:
    """Enables keepalive on the process's connections to a server, and on the server's sockets if they are here."""
    addresses: set[str] = set()
    with suppress(OSError):
        addresses = {plain_ip(str(ip)) for *_, (ip, *_) in socket.getaddrinfo(host, port)}
    is_here = any(address.startswith("127.") for address in addresses) or bool(addresses & own_addresses())
    _enable(
        descriptor
        for descriptor, (own_port, peer) in _ends(open_sockets().values()).items()
        if (is_here and own_port == port) or (peer and peer[0] in addresses and peer[1] == port)
    )


def own_addresses() -> set[str]:
    """Returns the IP addresses of this host."""
    import psutil

    found = chain.from_iterable(psutil.net_if_addrs().values())
    return {plain_ip(entry.address) for entry in found if entry.family in (socket.AF_INET, socket.AF_INET6)}


def _held_by_python() -> list[int]:
    # An object refers to its class. The search takes time in proportion to the number of all objects.
    found = gc.get_referrers(socket.socket, *socket.socket.__subclasses__())
    return [
        candidate.fileno()
        for candidate in found
        if issubclass(type(candidate), socket.socket) and type(candidate) is not Borrowed
    ]


def _ends(descriptors: Iterable[int]) -> dict[int, tuple[int, tuple[str, int] | None]]:
    """Returns each TCP socket's own port, and its peer's address and port. A listener has no peer."""
    found = {}
    for descriptor in descriptors:
        with suppress(OSError), borrowed(descriptor) as connection:  # It may be closed, or not yet connected.
            connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)  # This fails for other protocols.
            peer = (
                None
                if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                else connection.getpeername()
            )
            found[descriptor] = connection.getsockname()[1], (plain_ip(peer[0]), peer[1]) if peer else None
    return found


def _enable(descriptors: Iterable[int], *, outlasts_outages: bool = False) -> None:
    for descriptor in descriptors:
        with suppress(OSError), borrowed(descriptor) as connection:  # It may have been closed.
            is_frequent = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= _IDLE_SECONDS
            if not (is_frequent and connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE_SECONDS)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _IDLE_SECONDS)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _NUM_PROBES)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if outlasts_outages:
                connection.setsockopt(
                    socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _LONGEST_TIMEOUT_MILLISECONDS
                )
                # This comes last, because Linux refuses it before version 6.15.
                connection.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, _LONGEST_PAUSE_MILLISECONDS)
