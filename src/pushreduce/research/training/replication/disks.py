"""Groups the ranks by the disk on which they see the run directory, and decides which disk keeps which files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Disks:
    """The disks of a job. A disk is named by its leader, which is the lowest rank that sees it.

    Every disk keeps the files of its own ranks, and those that concern the whole run. Rank 0's disk keeps all files,
    and one other disk keeps a copy of the files that were written on rank 0's disk. The ranks' states are an exception
    if copying them is expensive (`copy_policy.py`).
    """

    leader_of_rank: Sequence[int]
    host_of_rank: Sequence[str]

    @cached_property
    def leaders(self) -> list[int]:
        return sorted(set(self.leader_of_rank))

    @property
    def are_several(self) -> bool:
        return len(self.leaders) > 1

    def keeps(self, leader: int, rank: int) -> bool:
        """Returns whether the disk of `leader` keeps the files of `rank`, which may be from an earlier, larger job."""
        if leader == 0:
            return True
        if rank >= len(self.leader_of_rank):
            return False
        return leader == (self.leader_of_rank[rank] or self._backup)

    @cached_property
    def _backup(self) -> int:
        """The disk that keeps a copy of rank 0's disk. It is on another host if there is one."""
        others = self.leaders[1:]
        return next((rank for rank in others if self.host_of_rank[rank] != self.host_of_rank[0]), others[0])
