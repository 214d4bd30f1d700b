"""Introduces the ranks to each other through their store, and chooses the address on which each of them listens.

By default, gloo listens on the address of the host's name, which is often a loopback address or on the wrong network.
A rank here uses the address from which it reaches the store instead, so a VPN needs no configuration.
"""

from __future__ import annotations

import hashlib
import ipaddress
import os
import re
import secrets
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import psutil
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.runtime import launch
from pushreduce.communication.runtime.health import outage
from pushreduce.communication.runtime.launch import BRIDGE, Launch, StartupError, one_line
from pushreduce.communication.runtime.waiting import FOREVER
from pushreduce.communication.torch_distributed.codec import decode, encode
from pushreduce.communication.torch_distributed.communicator import TIME_LIMIT_VARIABLE, time_limit_seconds
from pushreduce.communication.torch_distributed.groups import Groups
from pushreduce.communication.torch_distributed.ranks import Topics
from pushreduce.communication.torch_distributed.reachability import connect_or_explain

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
LOOPBACK = "127.0.0.1"
_SECONDS_TO_START = 120
"""The least time that ranks get to start. By default, it is all that they get from a torchrun that restarts them,
because it can try again with fewer hosts.
"""
_PAUSE_SECONDS = 0.01

_DEFAULT_PORT = 29500  # This is torchrun's default.
_SLURM_PORTS = range(20000, 30000)  # These lie below the ports that Linux assigns by itself.
_MPI_LAUNCHERS = ("hydra_pmi_proxy", "mpirun", "mpiexec", "prterun", "prted", "orterun", "orted")
_OWN_STORE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"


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


def meet(job: Launch) -> tuple[Topics, list[Greeting], list[str]]:
    """Returns the connected `Topics` of this rank, and the greeting and the address of every rank."""
    seconds = seconds_to_start()
    store, store_host = open_store(job, seconds)
    try:
        own = own_greeting(store_host)
        store, greetings = exchange_greetings(store, job, own, seconds)
        addresses = choose_addresses(greetings)
        topics = connect_ranks(store, job.rank, [greeting.host for greeting in greetings], addresses)
    except (RuntimeError, OSError) as error:
        raise cannot_connect(job.rank, error) from error
    return topics, greetings, addresses


def connect_ranks(store: dist.Store, rank: int, hosts: Sequence[str], addresses: Sequence[str]) -> Topics:
    """Connects all ranks by gloo. It is collective, and the sequences have an entry for each rank."""
    groups = Groups(store, rank, addresses[rank], set(addresses) - {addresses[rank]})
    return connect_or_explain(store, rank, hosts, addresses, partial(Topics, groups, rank, len(addresses)))


def cannot_connect(rank: int, cause: Exception) -> StartupError:
    """Returns the error for a failure of the store or of gloo while the ranks connect."""
    return StartupError(
        f"rank {rank} cannot connect to the other ranks ({one_line(cause)}): check that all hosts are up, and "
        "allow TCP connections on all ports between them"
    )


def seconds_to_start() -> float:
    """Returns how long a rank waits for the others to start."""
    if os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0" and TIME_LIMIT_VARIABLE not in os.environ:
        return _SECONDS_TO_START
    return max(time_limit_seconds() or FOREVER.total_seconds(), _SECONDS_TO_START)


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
            store.set("greetings", encode([decode(data) for data in store.multi_get(keys)]))  # type: ignore[arg-type]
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
    if len({greeting.machine for greeting in greetings}) == 1:
        return [LOOPBACK] * len(greetings)
    store_addresses = [
        greeting.route[1] for greeting in greetings if greeting.route and not _is_loopback(greeting.route[1])
    ]
    return [_address_of(greeting, store_addresses) for greeting in greetings]


def _address_of(rank: Greeting, store_addresses: Sequence[str]) -> str:
    # The store's own host may know itself only by a loopback address. It then uses the address that the others use.
    candidates = [*store_addresses, *rank.route[:1]] if rank.route else []
    if rank.chosen_interface:
        # An interface may have several addresses, of which the job's own comes first.
        for address in [*candidates, *rank.interfaces]:
            if rank.interfaces.get(address) == rank.chosen_interface and not _is_loopback(address):
                return address
        raise StartupError(
            f"{INTERFACE_VARIABLE} is {rank.chosen_interface} on {rank.host}, but no such interface leads to the "
            f"other ranks: unset it, or choose one of {_outward_interfaces(rank)}"
        )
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


def host_of(store: dist.Store) -> str | None:
    """Returns the name or address of the host that serves a store, or None if no host does."""
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store.host if isinstance(store, dist.TCPStore) else None


def open_store(job: Launch, timeout_seconds: float) -> tuple[dist.Store, str | None]:
    """Returns the job's store, and the name or address of the host that serves it, if a host does.

    Raises:
        StartupError: if the store's place is unknown, or the store cannot be reached in time.
    """
    if dist.is_initialized() and (dist.get_rank(), dist.get_world_size()) == (job.rank, job.num_ranks):
        shared = torch_private.default_store()
        return shared, host_of(shared)
    place = store_address(job, os.environ)
    if place is None:
        return dist.FileStore(str(_file_of_this_job(job)), job.num_ranks), None
    host, port = place
    is_served_by_torchrun = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    is_server = job.rank == 0 and not is_served_by_torchrun
    if is_local := _stays_on_machine(job, os.environ):
        host = LOOPBACK
    try:
        # By itself, the store would listen on all interfaces.
        listener = socket.create_server((host, port)).detach() if is_server and is_local else None
        store = dist.TCPStore(
            host,
            port,
            is_master=is_server,
            timeout=timedelta(seconds=timeout_seconds),
            wait_for_workers=False,
            multi_tenant=True,  # The script's own init_process_group may use the same port.
            master_listen_fd=listener,
        )
    except (RuntimeError, OSError) as error:
        if is_server:
            remedy = "set MASTER_ADDR to this host and MASTER_PORT to a free port"
        elif launch.is_torchrun():
            remedy = (
                "open that port, and give torchrun on rank 0's host a --local-addr that all hosts can reach"
            )
        else:
            remedy = (
                "open that port, and set MASTER_ADDR to an address of rank 0's host that all hosts can reach"
            )
        action = "listen" if is_server else "reach rank 0"
        raise StartupError(
            f"rank {job.rank} cannot {action} at {host}:{port} ({one_line(error)}): {remedy}"
        ) from error
    return store, host


def _stays_on_machine(job: Launch, environment: Mapping[str, str]) -> bool:
    """Returns whether the launcher reports only this machine, and the user has named no outward address of it."""
    if job.variable == launch.SIZE_OF_SRUN:
        is_one_machine = environment.get("SLURM_STEP_NUM_NODES") == "1"
    elif job.variable == launch.SIZE_OF_TORCHRUN:
        is_one_machine = environment.get("LOCAL_WORLD_SIZE") == str(job.num_ranks)
    else:
        is_one_machine = job.has_local_size and job.num_local_ranks == job.num_ranks
    return is_one_machine and environment.get("MASTER_ADDR", "") in ("", "localhost", LOOPBACK)


def store_address(job: Launch, environment: Mapping[str, str]) -> tuple[str, int] | None:
    """Returns the host and port of the job's store, or None if the launcher provides neither."""
    host = environment.get("MASTER_ADDR", "").strip("[] ")
    port = _DEFAULT_PORT
    if "SLURM_STEP_NODELIST" in environment and job.variable in (launch.SIZE_OF_SRUN, "PMI_SIZE"):
        host = host or first_slurm_host(environment["SLURM_STEP_NODELIST"])
        # Jobs and steps that share a host need different ports.
        step = 97 * int(environment.get("SLURM_JOB_ID", 0)) + int(environment.get("SLURM_STEP_ID", 0))
        port = _SLURM_PORTS[step % len(_SLURM_PORTS)]
    given = environment.get("MASTER_PORT", str(port)).strip()
    if not (given.isdecimal() and 0 < int(given) < 2**16):
        raise StartupError(f"MASTER_PORT is {given!r}: set it to a port number from 1 to 65535")
    return (host, int(given)) if host else None


def first_slurm_host(node_list: str) -> str:
    """Returns the first name in a list such as `node[01-04,07],gpu1`."""
    return re.sub(r"\[(\d+)[^\]]*\]", r"\1", node_list).split(",")[0]


def check_elastic_store() -> None:
    """Raises StartupError under an elastic torchrun that would hang once its hosts change.

    By default, torchrun keeps the store of its first round. A host that joins later never learns the address of that
    store, and the others keep using the address after its host has died.
    """
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True" or os.environ.get(_OWN_STORE) == "1":
        return
    if _has_elastic_launcher():
        raise StartupError(
            f"torchrun has a range of --nnodes, but its shared store does not survive a change of hosts: start "
            f"torchrun with {_OWN_STORE}=1 on every host"
        )


def outage_seconds() -> int | None:
    """Returns the longest outage that the job waits for, or None if torchrun can continue without the silent host."""
    # A wrapper script hides torchrun's arguments, but an elastic job has to set this variable.
    may_restart = (
        os.environ.get(_OWN_STORE) == "1" and os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    )
    return outage.given_seconds() or (
        None if may_restart or _has_elastic_launcher() else outage.DEFAULT_SECONDS
    )


def _has_elastic_launcher() -> bool:
    words = [f"--nnodes={os.environ.get('PET_NNODES', '')}"]
    with suppress(psutil.Error):  # Some systems hide other processes.
        words += psutil.Process(os.getppid()).cmdline()
    return is_elastic(words)


def is_elastic(torchrun_arguments: Sequence[str]) -> bool:
    """Returns whether the last `--nnodes` among the arguments is a range of sizes."""
    found = re.findall(r"--nnodes[= ](\d+)(?::(\d+))?", " ".join(torchrun_arguments))
    if not found:
        return False
    min_nodes, max_nodes = found[-1]
    return max_nodes not in ("", min_nodes)


def _file_of_this_job(job: Launch) -> Path:
    """Returns a path that only the ranks under this host's MPI launcher share."""
    if job.num_local_ranks == job.num_ranks:
        with suppress(psutil.Error):
            parent = psutil.Process(os.getppid())
            for process in (parent, *parent.parents()):
                if process.name() in _MPI_LAUNCHERS:
                    name = f"pushreduce-store-{os.getuid()}-{process.pid}-{process.create_time():.0f}"
                    return Path(tempfile.gettempdir(), name)
    raise StartupError(
        f"the {job.num_ranks} ranks cannot find each other on the torch backend: set MASTER_ADDR to the address of "
        "rank 0's host, or start the job with torchrun"
    )
