"""Sums the values of a host's ranks, so that an average sends one message per host.

The host's first rank, its leader, averages that sum with the other leaders and passes the result on. It serves the
averages that do not consist of stages, which divide that work among the ranks instead (`host_average.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from pushreduce.communication.interface.stages import Stage

_RECEIVED_BYTES = 16 << 20
"""The memory in which the leader receives a piece from all other ranks."""


class HostSums:
    """One rank's side of the sums within its host. All ranks of the host must make the same calls in the same order.

    Args:
        ranks: The ranks of the host.
        transfer: Moves a stage among them, on a device.
        leaders: The process group of the hosts' leaders. It is None on all other ranks, and on a single host.
    """

    def __init__(
        self,
        ranks: Sequence[int],
        rank: int,
        transfer: Callable[[torch.device, Stage], None],
        leaders: Any,
        num_hosts: int,
    ) -> None:
        self._ranks = tuple(ranks)
        self._is_leader = rank == ranks[0]
        self._transfer = transfer
        self.leaders = leaders
        self.num_hosts = num_hosts

    def sum_on_leader(self, values: torch.Tensor) -> None:
        """Replaces the leader's `values` [num_elements] with their sum over the host, in rank order."""
        leader, *others = self._ranks
        if not (others and len(values)):
            return
        for piece in values.split(_RECEIVED_BYTES // len(others) // values.itemsize):
            if not self._is_leader:
                self._transfer(values.device, Stage("sum", self._ranks, {leader: piece}, {}))
                continue
            received = {rank: torch.empty_like(piece) for rank in others}
            self._transfer(values.device, Stage("sum", self._ranks, {}, received))
            for summand in received.values():
                piece.add_(summand)

    def broadcast(self, values: torch.Tensor) -> None:
        """Overwrites `values` [num_elements] with those of the leader."""
        leader, *others = self._ranks
        if others and len(values):
            tensors = (dict.fromkeys(others, values), {}) if self._is_leader else ({}, {leader: values})
            self._transfer(values.device, Stage("broadcast", self._ranks, *tensors))
