"""Has every host watched by a process beside its ranks (`watchdog.py`), so that nobody waits for who is lost.

The heartbeat is TCP's own probes, on a connection between hosts that is idle otherwise. The kernels send and answer
them: they take no processor from the ranks, and a process that computes for long, swaps or was stopped (SIGSTOP) is
slow and not lost. The hosts are joined in a star, the first in the middle; of its own loss the second tells.

Owns those connections, the start of the watchdogs, and the word that the job ends in order. All connections are made
while the ranks start: on the loopback, and on one address of the first host, in a network that MPI may use. Who
connects has to know a token, which travels through MPI; afterwards nothing listens.
"""

from __future__ import annotations

import ipaddress
import json
import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from pushreduce.communication.mpi.health import watchdog
from pushreduce.communication.mpi.health.watchdog import Watched
from pushreduce.communication.mpi.startup import emulated_host
from pushreduce.communication.mpi.startup.mpi_settings import BRIDGE

SILENCE_SECONDS = 20.0
"""A host that has not answered for so long is lost; shorter outages pass."""
_PROBE_SECONDS = 2
_SECONDS_TO_CONNECT = 10.0
_RANK_DIGITS = 8
_LOOPBACK = "127.0.0.1"
_INTERFACES_OF_USER = ("OMPI_MCA_btl_tcp_if_include", "HYDRA_IFACE", "UCX_NET_DEVICES")
_LAUNCHERS = ("mpirun", "mpiexec", "mpiexec.hydra", "prterun", "orterun")
_own_watchdog: socket.socket | None = None


@dataclass(frozen=True)
class Place:
    """Where a rank is."""

    host: str
    processes: tuple[str, int]
    """The running system, since hosts may have one name, and its container, if any: there a process id counts."""
    pid: int
    interfaces: Sequence[ipaddress.IPv4Interface]
    """That MPI may use, in the system's order."""


def start(world: Any) -> str:
    """Has the ranks of `world` and their hosts watched from now on. Collective, idempotent.

    Returns:
        What is wrong, the same on all ranks: then a lost host is not noticed. "": nothing.
    """
    global _own_watchdog
    if world.size == 1 or _own_watchdog is not None:
        return ""
    processes = Path("/proc/sys/kernel/random/boot_id").read_text(), os.stat("/proc/self/ns/pid").st_ino
    own = Place(socket.gethostname(), processes, os.getpid(), _interfaces(os.environ))
    places: list[Place] = world.allgather(own)
    hosts: dict[tuple[str, tuple[str, int]], list[int]] = {}
    for rank, place in enumerate(places):
        hosts.setdefault((place.host, place.processes), []).append(rank)
    ranks_of_host, own_ranks = list(hosts.values()), hosts[own.host, own.processes]
    firsts = [ranks[0] for ranks in ranks_of_host]

    in_host, problem = _join(world, own, own_ranks, _LOOPBACK)
    if problem:
        return problem
    between: dict[int, socket.socket] = {}
    if len(firsts) > 1:
        address = common_address([places[rank].interfaces for rank in firsts])
        between, problem = _join(world, own, firsts, address)
    if world.rank == own_ranks[0]:
        in_host[world.rank], to_watchdog = socket.socketpair()
        watched = {in_host[rank]: Watched(own.host, [rank], places[rank].pid) for rank in in_host}
        for first, connection in between.items():
            _send_probes(connection)
            is_announced = first != 0 or world.rank == firsts[1]  # all hosts notice the loss of the first
            watched[connection] = Watched(
                places[first].host, ranks_of_host[firsts.index(first)], None, is_announced
            )
        _start_watchdog(watched)
    else:
        (to_watchdog,) = in_host.values()
    _own_watchdog = to_watchdog
    # Else a loader's process would keep it open when the rank has gone.
    os.register_at_fork(after_in_child=to_watchdog.close)
    return problem


def announce_exit() -> None:
    """From now on the job ends in order, or for a reason that has been told: no rank that goes is lost."""
    if _own_watchdog is not None:
        with suppress(OSError):  # another rank has said so before
            _own_watchdog.send(watchdog.OVER)


def common_address(interfaces_of_hosts: Sequence[Sequence[ipaddress.IPv4Interface]]) -> str:
    """The first host's address in a network that all are in, else its first; the loopback's where it has none."""
    addresses = interfaces_of_hosts[0]
    for own in addresses:
        if all(any(other.ip in own.network for other in each) for each in interfaces_of_hosts):
            return str(own.ip)
    return str(addresses[0].ip) if addresses else _LOOPBACK


def _interfaces(environment: Mapping[str, str]) -> list[ipaddress.IPv4Interface]:
    """Those that the user has named for MPI, else all but the loopback's and containers' bridges."""
    import psutil

    named = {name for variable in _INTERFACES_OF_USER for name in environment.get(variable, "").split(",")}
    found = [
        (name, ipaddress.IPv4Interface(f"{address.address}/{address.netmask}"))
        for name, addresses in psutil.net_if_addrs().items()
        for address in addresses
        if address.family == socket.AF_INET and address.netmask
    ]
    chosen = [interface for name, interface in found if name in named]
    return chosen or [each for name, each in found if not each.ip.is_loopback and not BRIDGE.match(name)]


def _join(
    world: Any, own: Place, members: Sequence[int], address: str
) -> tuple[dict[int, socket.socket], str]:
    """Connects the first of `members` with each other one. Collective over `world`.

    Returns:
        This rank's connections by the rank at their other end, and what is wrong on any rank: then there are none.
    """
    listener, told = None, None
    if world.rank == members[0]:
        listener = socket.create_server((address, 0), backlog=len(members))
        told = listener.getsockname()[1], secrets.token_hex()
    port, token = world.allgather(told)[members[0]]
    connections: dict[int, socket.socket] = {}
    problem = ""
    try:
        if listener is not None:
            with listener:
                connections = _accept(listener, token, len(members) - 1)
        elif world.rank in members:
            connections = {members[0]: socket.create_connection((address, port), _SECONDS_TO_CONNECT)}
            connections[members[0]].sendall(f"{token}{world.rank:{_RANK_DIGITS}}".encode())
    except OSError as error:
        problem = (
            f"{own.host} does not reach the others at {address} ({error}): should a host be lost, the rest may wait "
            "for ever; open the firewall between them, or name MPI's network interface"
        )
    problem = next(filter(None, world.allgather(problem)), "")
    for connection in connections.values():
        connection.settimeout(None)
        if problem:
            connection.close()
    return ({} if problem else connections), problem


def _accept(listener: socket.socket, token: str, number: int) -> dict[int, socket.socket]:
    """So many connections by the rank at their other end; who does not know the token is sent away."""
    listener.settimeout(_SECONDS_TO_CONNECT)
    by_rank: dict[int, socket.socket] = {}
    while len(by_rank) < number:
        connection, _ = listener.accept()
        connection.settimeout(_SECONDS_TO_CONNECT)
        with connection.makefile("rb") as file:
            greeting = file.read(len(token) + _RANK_DIGITS)
        if secrets.compare_digest(greeting[: len(token)], token.encode()):
            by_rank[int(greeting[len(token) :])] = connection
        else:
            connection.close()
    return by_rank


def _send_probes(connection: socket.socket) -> None:
    """Reading from `connection` fails once its other end has been silent for too long."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
        connection.setsockopt(socket.IPPROTO_TCP, option, _PROBE_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1000 * _silence_seconds()))


def _silence_seconds() -> float:
    return SILENCE_SECONDS * emulated_host.this_host().time_stretch


def _start_watchdog(watched: Mapping[socket.socket, Watched]) -> None:
    """Hands the connections over to a process of their own."""
    process = subprocess.Popen(
        [sys.executable, "-I", "-S", str(Path(watchdog.__file__))],
        cwd="/",
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        pass_fds=[connection.fileno() for connection in watched],
        start_new_session=True,
    )
    assert process.stdin is not None
    task = {
        "watched": [
            {"connection": connection.fileno(), **asdict(each)} for connection, each in watched.items()
        ],
        "silence_seconds": _silence_seconds(),
        "launchers": _launchers(),
    }
    with process.stdin as file:
        file.write(json.dumps(task).encode())
    for connection in watched:
        connection.close()
    process.returncode = 0  # it outlives this process, which does not wait for it


def _launchers() -> list[int]:
    """The processes on this host that have started this job: the next of that name above this one, and no other's.

    With their ssh, which outlives them by hours where its host is lost.
    """
    import psutil

    found: list[int] = []
    process = psutil.Process()
    # Some systems hide other users' processes; above those is no launcher of this job.
    with suppress(psutil.Error):
        while parent := process.parent():
            process = parent
            if process.name() in _LAUNCHERS:
                found.append(process.pid)
                found += [child.pid for child in process.children() if child.name() == "ssh"]
            elif found:
                break
    return found
