"""The choice for a model that the ranks of each host shard."""

from __future__ import annotations

import math

from pushreduce.algorithms.auto.candidates import Candidate
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.base.group import group_of
from pushreduce.communication.interface.communicator import HostSplit


class ShardedChooser(Chooser):
    """The workers are always the hosts. No rank has whole gradients to send."""

    _can_all_reduce = False
    _for_one_worker = Candidate("lasgd", {"worker": "host"})  # Alone, it only runs the optimizer.

    def _split_by_host(self) -> HostSplit:
        return group_of(self._communicator).split_by_host(self._communicator)

    def _spare_copies(self, *, has_trained: bool) -> float:
        """A GPU that holds only shards has no room for the whole outer state."""
        return 1.0 if self._device.type == "cuda" else math.inf

    def _measure_within(self, hosts: HostSplit) -> tuple[str, float]:
        """FSDP's own exchange is part of the measured step."""
        return "", 0.0

    def measure(self, *, has_trained: bool) -> None:
        if max(self._split_by_host().host_of_rank) > 0:
            super().measure(has_trained=has_trained)
