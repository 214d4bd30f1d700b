"""Introduces the ranks to each other through their store, and chooses the address on which each of them listens.

By default, gloo listens on the address of the host's name, which is often a loopback address or on the wrong network.
A rank here uses the address from which it reaches the store instead, so a VPN needs no configuration.
"""

from __future__ import annotations

import hashlib
import ipaddress
import os
import secrets
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch.distributed as dist

from pushreduce.communication.runtime.launch import BRIDGE, Launch, StartupError
from pushreduce.communication.torch_distributed.codec import decode, encode
from pushreduce.communication.torch_distributed.communicator import TIME_LIMIT_VARIABLE

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
LOOPBACK = "127.0.0.1"
_PAUSE_SECONDS = 0.01


@dataclass(frozen=True)
class Greeting:
    """What a rank tells the others about itself."""

    nonce: str
    """A random value that tells this process from the one that had its rank before a restart."""
    host: str
    machine: str
    """A value that only ranks with the same shared memory and network interfaces have in common."""
    interfaces: dict[str, str]
    """The name of the network interface that has each of this host's addresses."""
    chosen_interface: str
    """The interface that the user has chosen, or ""."""
    route: tuple[str, str] | None
    """The two ends of this rank's route to the store, its own address first. It is None if the store is a file."""


def own_greeting(store_host: str | None) -> Greeting:
    """Returns the greeting of this process, whose store is on the host `store_host` or in a file."""
    interfaces = {
        address.address: name
        for family in (socket.AF_INET, socket.AF_INET6)
        for name, addresses in psutil.net_if_addrs().items()
        for address in addresses
        if address.family == family and "%" not in address.address  # Link-local addresses have a zone.
    }
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    shared_memory = os.stat("/dev/shm").st_dev if os.path.isdir("/dev/shm") else 0
    return Greeting(
        nonce=secrets.token_hex(8),
        host=socket.gethostname(),
        machine=f"{boot_id} {os.stat('/proc/self/ns/net').st_ino} {shared_memory}",
        interfaces=interfaces,
        chosen_interface=os.environ.get(INTERFACE_VARIABLE, "").split(",")[0].strip(),
        route=_route_to(store_host) if store_host else None,
    )


def _route_to(host: str) -> tuple[str, str] | None:
    """Returns the local and the remote address of a connection to `host`, preferring IPv4. It sends nothing."""
    for family, kind, _, _, address in sorted(socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)):
        with socket.socket(family, kind) as probe:
            if probe.connect_ex(address) == 0:
                return probe.getsockname()[0], probe.getpeername()[0]
    return None


def exchange_greetings(
    store: dist.Store, job: Launch, own: Greeting, timeout_seconds: float
) -> tuple[dist.Store, list[Greeting]]:
    """Returns a part of `store` that no earlier attempt of this job has used, and the greetings of all ranks.

    When torchrun restarts the ranks, the store may still hold the keys of their predecessors. So rank 0 keeps
    publishing the greetings that it sees, until every rank has confirmed a list that contains its own.

    Raises:
        StartupError: if some ranks do not arrive in time.
    """
    store = dist.PrefixStore("pushreduce", store)
    ranks = range(job.num_ranks)
    keys = [f"greeting/{rank}" for rank in ranks]
    store.set(keys[job.rank], encode(own))  # type: ignore[arg-type]
    deadline = time.monotonic() + timeout_seconds
    while time.monotonic() < deadline:
        if job.rank == 0 and store.check(keys):
            store.set("greetings", encode([decode(each) for each in store.multi_get(keys)]))  # type: ignore[arg-type]
        if store.check(["greetings"]):
            listed = store.get("greetings")
            greetings: list[Greeting] = decode(listed)
            if len(greetings) == job.num_ranks and greetings[job.rank] == own:
                attempt = dist.PrefixStore(hashlib.sha256(listed).hexdigest()[:16], store)
                attempt.set(f"confirmed/{job.rank}", "")
                if attempt.check([f"confirmed/{rank}" for rank in ranks]):
                    return attempt, greetings
        time.sleep(_PAUSE_SECONDS)
    missing = ", ".join(str(rank) for rank in ranks if not store.check([keys[rank]]))
    raise StartupError(
        f"not all {job.num_ranks} ranks have started within {timeout_seconds:g} s (missing: {missing or 'unknown'}): "
        f"look for an error on their hosts, or raise {TIME_LIMIT_VARIABLE} if they work that long before connecting"
    )


def choose_addresses(greetings: Sequence[Greeting]) -> list[str]:
    """Returns the address on which each rank listens. All ranks compute the same result, or the same StartupError."""
    is_one_machine = len({each.machine for each in greetings}) == 1
    store_addresses = [each.route[1] for each in greetings if each.route and not _is_loopback(each.route[1])]
    return [_address_of(each, store_addresses, is_one_machine) for each in greetings]


def _address_of(rank: Greeting, store_addresses: Sequence[str], is_one_machine: bool) -> str:
    if rank.chosen_interface:
        for address, name in rank.interfaces.items():
            if name == rank.chosen_interface and (is_one_machine or not _is_loopback(address)):
                return address
        raise StartupError(
            f"{INTERFACE_VARIABLE} is {rank.chosen_interface} on {rank.host}, but no such interface leads to the "
            f"other ranks: unset it, or choose one of {_outward_interfaces(rank)}"
        )
    if is_one_machine:
        return LOOPBACK
    # The store's own host may know itself only by a loopback address. It then uses the address that the others use.
    candidates = [*store_addresses, *rank.route[:1]] if rank.route else []
    if not rank.route:
        candidates = [address for address, name in rank.interfaces.items() if not BRIDGE.match(name)]
    for address in candidates:
        if address in rank.interfaces and not _is_loopback(address):
            return address
    raise StartupError(
        f"{rank.host} has no address that the other hosts are known to reach: join the hosts by a VPN if there is NAT "
        f"between them, or set {INTERFACE_VARIABLE} there to one of {_outward_interfaces(rank)}"
    )


def _outward_interfaces(rank: Greeting) -> str:
    names = {name for address, name in rank.interfaces.items() if not _is_loopback(address)}
    return ", ".join(sorted(names)) or "its interfaces"


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
