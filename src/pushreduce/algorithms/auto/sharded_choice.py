"""The choice for a model that the ranks of each host shard."""

from __future__ import annotations

import torch

from pushreduce.algorithms.auto.candidates import Candidate
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.base.group import group_of
from pushreduce.communication.interface.communicator import HostSplit


class ShardedChooser(Chooser):
    """The workers are always the hosts, and they work on weights in CPU memory. No rank has whole gradients to send."""

    _can_all_reduce = False
    _for_one_worker = Candidate("lasgd", {"worker": "host"})  # Alone, it only runs the optimizer.

    def _split_by_host(self) -> HostSplit:
        return group_of(self._communicator).split_by_host(self._communicator)

    @property
    def _device(self) -> torch.device:
        return torch.device("cpu")

    def _obstacle_within(self, hosts: HostSplit) -> str:
        return ""

    def measure(self, *, has_trained: bool) -> None:
        if max(self._split_by_host().host_of_rank) > 0:
            super().measure(has_trained=has_trained)
