"""Averages among some of the ranks, over the connections of all. The replicas of one shard do that."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import torch

from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.host_average import average_in_stages
from pushreduce.communication.interface.stages import Hosts, Stage, Stages


class PartAveraging(Averaging):
    """One part of the ranks of `whole`. All parts must start averages of the same names and lengths.

    Args:
        members: The part's ranks in `whole`.
    """

    def __init__(self, whole: Averaging, members: Sequence[int]) -> None:
        self._whole = whole
        self._members = members
        self.rank = members.index(whole.rank)
        self.size = len(members)
        self.clock = whole.clock

    @cached_property
    def hosts(self) -> Hosts:
        return Hosts([self._whole.hosts.machines[rank] for rank in self._members], self.rank)

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        return average_in_stages(self, buffer, name, out)

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle:
        return self._whole.run_stages_async(values, name, map(self._among_all, stages))

    def _among_all(self, stage: Stage) -> Stage:
        """Returns a stage with the ranks of `whole`. A host's own link serves only all of its ranks at once."""
        members = self._members
        return Stage(
            stage.label,
            tuple(members[rank] for rank in stage.members),
            {members[rank]: tensor for rank, tensor in stage.sends.items()},
            {members[rank]: tensor for rank, tensor in stage.receives.items()},
        )


def averaging_among(whole: Averaging, members: Sequence[int]) -> Averaging:
    """Returns the means of averaging among some or all ranks."""
    return whole if len(members) == whole.size else PartAveraging(whole, members)
