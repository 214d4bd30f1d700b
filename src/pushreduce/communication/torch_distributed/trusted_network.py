"""Connects the ranks of `pushreduce run` by gloo and NCCL, on a single host or with `--trusted-network`.

The ranks exchange their addresses through the agents. From then on they communicate as they do under torchrun, and the
agents only watch the hosts and restart the script.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

import torch
import torch.distributed as dist

from pushreduce.communication.interface.agent_messages import RendezvousInfo
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.comparison import Rule, find_differences
from pushreduce.communication.runtime.devices import nccl
from pushreduce.communication.runtime.devices.host_memory import serve_store
from pushreduce.communication.runtime.launch import StartupError
from pushreduce.communication.torch_distributed import bootstrap
from pushreduce.communication.torch_distributed.ranks import Ranks
from pushreduce.communication.torch_distributed.reachability import is_listening, unreachable

_NCCL_INTERFACE = "NCCL_SOCKET_IFNAME"
_LOOPBACK_INTERFACE = "lo"


def is_trusted(rendezvous: RendezvousInfo) -> bool:
    """Returns whether a worker group's ranks may connect to each other directly.

    Raises:
        StartupError: If the user has asked for that on another system than Linux.
    """
    trusts_network = client().assignment.trusts_network
    if sys.platform != "linux" and trusts_network:
        raise StartupError("--trusted-network needs Linux on all hosts: remove it")
    is_one_host = len(set(rendezvous.hosts)) == 1
    return sys.platform == "linux" and (trusts_network or is_one_host)


def connect(through_agents: Ranks, rendezvous: RendezvousInfo) -> Ranks:
    """Returns the same ranks with direct connections. It is collective.

    Raises:
        StartupError: If some host cannot reach another, or has another release of torch.
    """
    hosts = rendezvous.hosts
    if len(set(hosts)) == 1:
        # An interface that the user has chosen is meant for other hosts, which may all have been lost.
        os.environ[bootstrap.INTERFACE_VARIABLE] = _LOOPBACK_INTERFACE
        os.environ[_NCCL_INTERFACE] = _LOOPBACK_INTERFACE
        addresses = [bootstrap.LOOPBACK] * len(hosts)
    else:
        _refuse_mixed_versions(through_agents, hosts)
        addresses = _choose_addresses(through_agents, rendezvous.neighbour_ip)
    if len(hosts) == 1:
        return through_agents
    try:
        store = _open_store(through_agents, hosts, addresses[0])
        topics = bootstrap.connect_ranks(store, rendezvous.rank, hosts, addresses)
    except (RuntimeError, OSError) as error:
        client().stop_if_peer_is_lost()
        raise bootstrap.cannot_connect(rendezvous.rank, error) from error
    return Ranks(topics, "world", range(len(hosts)))


def _refuse_mixed_versions(ranks: Ranks, hosts: Sequence[str]) -> None:
    """Raises StartupError if the hosts' releases of torch differ, whose groups and DDP might wait for each other."""
    table = ranks.allgather({"torch": ".".join(torch.__version__.split(".")[:2])})
    rule = Rule("torch", "install the same on all hosts, or remove --trusted-network")
    if found := find_differences(table, hosts, [rule]):
        raise StartupError(found[0].text)


def _choose_addresses(ranks: Ranks, neighbour_ip: str) -> list[str]:
    """Returns each rank's address in the network over which the agents are linked, and keeps NCCL in that network."""
    own = bootstrap.own_greeting(neighbour_ip or None)
    try:
        addresses = bootstrap.choose_addresses(ranks.allgather(own))
    except StartupError as error:
        raise StartupError(f"{error}. Without --trusted-network, one port or ssh is enough") from error
    made = nccl.use_address(ranks.allgather, addresses[ranks.rank], own.interfaces)
    nccl.stay_in_vpn(ranks.allgather, made)
    return addresses


def _open_store(ranks: Ranks, hosts: Sequence[str], address: str) -> dist.Store:
    """Starts a store on rank 0 at its `address`, and connects all ranks to it. It is collective."""
    server = serve_store(address) if ranks.rank == 0 else None
    port = ranks.allgather(None if server is None else server.port)[0]
    # A client of the store would try for minutes.
    have_reached = ranks.allgather(is_listening(address, port))
    if not all(have_reached):
        raise unreachable(hosts[have_reached.index(False)], hosts[0], address)
    return dist.TCPStore(address, port, is_master=False) if server is None else server
