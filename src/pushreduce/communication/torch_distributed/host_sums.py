"""Sums the values of a host's ranks, so that an average sends one message per host.

The host's first rank, its leader, averages that sum with the other leaders and passes the result on. Two hosts with
four ranks each then send a quarter of the bytes, and only two ranks encode them.

The values pass through a small window of shared memory, piece by piece. That needs no memory on a GPU, and no NCCL
call that could collide with those of the script.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from pushreduce.communication.interface.communicator import HostGroup
from pushreduce.communication.runtime.devices.host_memory import HostMemory
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.torch_distributed.groups import FOREVER
from pushreduce.communication.torch_distributed.links import ending_job_on_failure
from pushreduce.communication.torch_distributed.ranks import Ranks

_WINDOW_BYTES = 8 << 20
"""The size of the window. Docker's default is 64 MiB of shared memory, of which data loaders need most."""
_WIDEST_ELEMENT_BYTES = 16
_BARRIER_TAG = 0


class HostSums:
    """One rank's side of the sums within its host. All ranks of the host must make the same calls in the same order.

    Args:
        leaders: The process group of the hosts' leaders. It is None on all other ranks, and on a single host.
        index: The place of this host's leader in that group.

    Raises:
        ValueError: On all ranks of the host, if there is not enough shared memory.
    """

    def __init__(self, host: HostGroup, leaders: Any, index: int, num_hosts: int) -> None:
        self._host = host
        self.leaders = leaders
        self.index = index
        self.num_hosts = num_hosts
        row_bytes = _WINDOW_BYTES // host.size // _WIDEST_ELEMENT_BYTES * _WIDEST_ELEMENT_BYTES
        self._window = host.shared(host.size * row_bytes, torch.uint8)

    def sum_on_leader(self, values: torch.Tensor) -> None:
        """Replaces the leader's `values` [num_elements] with their sum over the host, in rank order."""
        host = self._host
        if host.size == 1:
            return
        # A rank may write its next piece while the leader still reads the sum, so each row keeps its place.
        whole_rows = self._window.view(values.dtype).view(host.size, -1)
        for piece in values.split(whole_rows.shape[1]):
            rows = whole_rows[:, : len(piece)]
            rows[host.rank].copy_(piece)
            host.sum_rows(rows)
            if host.rank == 0:
                piece.copy_(rows[0])

    def broadcast(self, values: torch.Tensor) -> None:
        """Overwrites `values` [num_elements] with those of the leader."""
        host = self._host
        if host.size == 1:
            return
        window = self._window.view(values.dtype)
        for piece in values.split(len(window)):
            shared = window[: len(piece)]
            if host.rank == 0:
                shared.copy_(piece)
            host.barrier()
            if host.rank > 0:
                piece.copy_(shared)
            host.barrier()


def open_host_sums(ranks: Ranks, machines: Sequence[str], count: int) -> list[HostSums | None]:
    """Returns the sums for `count` threads, or None for each if they are needless or impossible. It is collective.

    Args:
        machines: A value for each rank that is equal for the ranks that share memory.
    """
    hosts = list(dict.fromkeys(machines))
    # Another launcher's single host has gloo and NCCL to itself, as it would have under DDP.
    least_hosts = 1 if has_agent() else 2
    if not least_hosts <= len(hosts) < ranks.size:
        return [None] * count
    in_host, leaders = ranks.split_by(machines)
    sums: list[HostSums | None] = []
    problem = ""
    for _ in range(count):
        of_host = in_host.new_gloo_group() if in_host.size > 1 else None
        of_leaders = leaders.new_gloo_group() if leaders is not None and len(hosts) > 1 else None
        memory = HostMemory(
            in_host.rank, in_host.size, barrier=partial(_barrier, of_host), allgather=in_host.allgather
        )
        try:
            sums.append(HostSums(memory, of_leaders, hosts.index(machines[ranks.rank]), len(hosts)))
        except ValueError as error:
            problem = f"on the host of rank {ranks.rank}, {error}"
    problem = next(filter(None, ranks.allgather(problem)), "")
    if not problem:
        return sums
    if ranks.rank == 0:
        say(
            f"pushreduce: warning: every rank sends its own messages instead of one per host, because {problem}"
        )
    return [None] * count


def _barrier(group: Any) -> None:
    """Waits for all ranks of a group. Unlike `Ranks.barrier`, it may run in a background thread."""
    token = torch.zeros(1, dtype=torch.uint8, device="cpu")
    if group.rank() == 0:
        peers = range(1, group.size())
        calls = group.recv, group.send
    else:
        peers = range(1)
        calls = group.send, group.recv
    with ending_job_on_failure("a rank of this host"):
        for call in calls:
            for work in [call([token], peer, _BARRIER_TAG) for peer in peers]:
                work.wait(FOREVER)
