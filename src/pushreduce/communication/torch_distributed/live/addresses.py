"""Reads the user's list of hosts and the job's secret, and finds this host's place in that list."""

from __future__ import annotations

import ipaddress
import os
import re
import socket
from contextlib import suppress
from typing import NamedTuple

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.health.keepalive import own_addresses

SECRET_VARIABLE = "PUSHREDUCE_SECRET"
DEFAULT_PORT = 29600
_MIN_SECRET_LENGTH, _MAX_LISTED = 16, 128
_ENTRY = re.compile(
    r"(?:\[(?P<v6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9_][a-z0-9_.-]{0,252}))(?::(?P<port>[0-9]{1,5}))?"
)


class Address(NamedTuple):
    host: str
    port: int

    @property
    def label(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == DEFAULT_PORT else f"{host}:{self.port}"


def parse_hosts(text: str) -> list[Address]:
    """Returns the entries of a list such as "node0,10.8.0.2:29601", or raises UsageError."""
    addresses = []
    for word in text.lower().replace(",", " ").split():
        found = _ENTRY.fullmatch(word)
        if found is None or not 0 < int(found["port"] or DEFAULT_PORT) < 2**16:
            raise UsageError(
                f"{word[:80]!a} in the list of hosts to join is not a host with a valid port: write names or "
                "addresses with commas between them, as in node0,10.8.0.2:29601,[fd00::3]"
            )
        addresses.append(Address(found["v6"] or found["name"], int(found["port"] or DEFAULT_PORT)))
    if not 0 < len(addresses) <= _MAX_LISTED:
        raise UsageError(
            f"the list of hosts to join has {len(addresses)} entries: list from 1 to {_MAX_LISTED}"
        )
    if twice := [each.label for each in addresses if addresses.count(each) > 1]:
        raise UsageError(
            f"{twice[0]} is twice in the list of hosts to join: give each host its own name or port"
        )
    return addresses


def read_secret() -> bytes:
    """Returns the job's secret without any white space that a file has added, or raises UsageError."""
    secret = os.environ.get(SECRET_VARIABLE, "").lstrip("\ufeff").strip()
    if len(secret) < _MIN_SECRET_LENGTH:
        raise UsageError(
            f"hosts that join a job need its secret: set {SECRET_VARIABLE} on all of them to the same text of at least "
            f"{_MIN_SECRET_LENGTH} characters, such as the output of `openssl rand -hex 16`"
        )
    return os.fsencode(secret)


def resolve(host: str) -> str | None:
    """Returns the IP address of a host, preferring IPv4, or None if its name is unknown now."""
    with suppress(OSError, UnicodeError):
        return str(
            min(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM), key=lambda each: each[0])[4][0]
        )
    return None


def listen_at(address: Address) -> socket.socket:
    """Returns a listening socket on an IP address of this host. With port 0, it has a free port."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    return socket.create_server(address, family=family, backlog=1024)


def take_place(listed: list[Address]) -> tuple[socket.socket, Address | None]:
    """Returns a socket that listens where the other hosts can reach it, and this host's entry if it has one.

    Of several entries for this machine, the host takes the first whose port is free.

    Raises:
        UsageError: if there is no such address, or all its listed ports are taken.
    """
    known = {each: ip for each in listed if (ip := resolve(each.host)) is not None}
    own = {each: ip for each, ip in known.items() if _is_own(ip)}
    outward = next(filter(None, (_route_to(ip) for each, ip in known.items() if each not in own)), None)
    for entry, ip in own.items():
        # Many systems give their own name a loopback address.
        is_hidden = ipaddress.ip_address(ip).is_loopback and entry.host not in ("localhost", ip)
        if is_hidden and outward is None and len(own) == len(listed) > 1:
            is_hidden = False  # All hosts are on this machine.
        if is_hidden and outward is None:
            raise UsageError(
                f"{entry.host} stands for {ip} here, which no other host can reach: list IP addresses"
            )
        with suppress(OSError):
            return listen_at(Address(outward if is_hidden and outward else ip, entry.port)), entry
    if own and len(own) < len(listed):
        raise UsageError(
            f"the port of {next(iter(own)).label} is taken: end the earlier job on this host, or list another port on "
            "all hosts"
        )
    if (ip := outward or next(iter(own.values()), None)) is None:
        raise UsageError(
            f"this host knows no way to {', '.join(each.label for each in listed)}: correct the list of hosts to join, "
            "or bring up the network"
        )
    return listen_at(Address(ip, 0)), None


def _is_own(ip: str) -> bool:
    return ipaddress.ip_address(ip).is_loopback or ip in own_addresses()


def _route_to(ip: str) -> str | None:
    """Returns the address from which this host reaches another. It sends nothing."""
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        return str(probe.getsockname()[0]) if probe.connect_ex((ip, DEFAULT_PORT)) == 0 else None
