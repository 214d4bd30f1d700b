"""Creates the backend's own process groups.

They are torch's raw backend objects, which are typed as Any because torch's type hints omit most of their methods.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.runtime.devices import nccl_probe
from pushreduce.communication.runtime.health import keepalive
from pushreduce.communication.runtime.waiting import FOREVER

_SECONDS_TO_CONNECT = 60
_UNUSED_TAG = 2**31 - 1

gloo_groups: WeakSet[Any] = WeakSet()
"""The groups that `Groups.gloo` has created and that are still in use."""
os.register_at_fork(after_in_child=gloo_groups.clear)  # A child must leave its parent's connections open.


def abort_gloo(group: Any) -> None:
    """Closes a gloo group's connections, which makes all waits for its transfers fail.

    The group's own `abort` does nothing, but gloo closes the connections when a transfer times out.
    """
    buffer = torch.empty(1, device="cpu")
    for peer in set(range(group.size())) - {group.rank()}:
        with suppress(RuntimeError):  # It is the timeout, or this peer's connection is closed already.
            group.recv([buffer], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))


class Groups:
    """Creates process groups among the ranks of a job. All members of a group must create it together.

    Args:
        store: the job's store.
        rank: this process's rank in the job.
        address: the local address on which the groups listen.
        peers: the addresses of the other hosts.
    """

    def __init__(self, store: dist.Store, rank: int, address: str, peers: Collection[str] = ()) -> None:
        self.store = store
        self._rank = rank
        self.address = address
        self.peers = peers
        while isinstance(store, dist.PrefixStore):
            store = store.underlying_store
        self._is_tcp = isinstance(store, dist.TCPStore)
        if isinstance(store, dist.TCPStore):
            keepalive.for_server(store.host, store.port)

    def gloo(self, name: str, members: Sequence[int]) -> Any:
        """Returns a new gloo group of `members`. Its name must not have been used before."""
        store = dist.PrefixStore(name, self.store)
        with keepalive.for_new_sockets(opens_listener=True, peers=self.peers, outlasts_outages=True):
            options = torch_private.gloo_options(self.address, timedelta(seconds=_SECONDS_TO_CONNECT))
            group = dist.ProcessGroupGloo(store, members.index(self._rank), len(members), options)
        torch_private.set_timeout(group, FOREVER)
        gloo_groups.add(group)
        return group

    def nccl(self, name: str, members: Sequence[int], device: torch.device) -> Any:
        """Returns a new NCCL group of `members`. If NCCL does not work, the first says why and all return None."""
        rank, size = members.index(self._rank), len(members)

        def create(purpose: str) -> Any:
            # A connection to the store serves one call at a time, and NCCL's may never return.
            store = dist.PrefixStore(f"{name}/{purpose}", self.store.clone() if self._is_tcp else self.store)
            return torch_private.new_nccl(store, rank, size, device, FOREVER)

        probe = nccl_probe.Probe(dist.PrefixStore(name, self.store), rank, size, device)
        own = keepalive.own_addresses()
        of_all = " ".join(probe.allgather("addresses", " ".join(own))).split()
        with keepalive.for_new_sockets(peers=set(of_all) - own, outlasts_outages=True):
            return probe.open(create)
