"""The forming group, which is a list of ranks in rank 0's memory that any rank can update under a lock.

This module also keeps workers from meeting the same partners for ever. Workers that average together resume together
and would be ready together again, so a few isolated groups would drift apart. Miao et al. call such groups frozen.
`algorithm.py` does the averaging.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change

_GROUP, _NUM_MEMBERS, _MEMBERS = 0, 1, 2
_NONE = -1


@dataclass
class Leaving:
    """A request to leave the forming group. Once `change` is done, `was_member` says whether the rank has left it."""

    change: Change
    was_member: bool = False


class FormingGroup:
    """One rank's handle on the forming group. The constructor is collective.

    Args:
        communicator: this rank's communicator.
        group_size: the number of members at which a group is complete and the next one starts to form.
    """

    def __init__(self, communicator: Communicator, group_size: int) -> None:
        self._rank, self._group_size = communicator.rank, group_size
        self._may_stay_out = communicator.size >= 2 * group_size  # Another group must be possible.
        self._last_groups = slice(_MEMBERS + group_size, _MEMBERS + group_size + communicator.size)
        # The vector holds the group's number, its size and its members, and then each rank's last group. All of these
        # are exact in float64.
        own = torch.zeros(
            self._last_groups.stop if communicator.rank == 0 else 0, dtype=torch.float64, device="cpu"
        )
        own[self._last_groups] = _NONE
        self._vectors = communicator.open_vectors(own)

    def join(self, has_joined: Callable[[int, list[int]], None]) -> Change:
        """Joins the forming group. If all its members were in this rank's last group, the rank stays out this once.

        Args:
            has_joined: called under the lock with the group's number and its members so far, this rank last. If the
                rank stays out, it is called with -1 and no members.
        """

        def function(vector: torch.Tensor) -> bool:
            num_members, last_groups = int(vector[_NUM_MEMBERS]), vector[self._last_groups]
            members = vector[_MEMBERS : _MEMBERS + num_members].int().tolist()
            own_last = last_groups[self._rank].item()
            if (
                self._may_stay_out
                and members
                and own_last != _NONE
                and (last_groups[members] == own_last).all()
            ):
                last_groups[self._rank] = _NONE
                has_joined(_NONE, [])
                return True
            group, members = int(vector[_GROUP]), [*members, self._rank]
            vector[_MEMBERS + num_members] = self._rank
            vector[_NUM_MEMBERS] = num_members + 1
            if len(members) == self._group_size:
                last_groups[members] = group
                vector[_GROUP], vector[_NUM_MEMBERS] = group + 1, 0
            has_joined(group, members)
            return True

        return self._vectors.change(0, function)

    def leave(self) -> Leaving:
        """Removes this rank from its group, if the group is still forming."""

        def function(vector: torch.Tensor) -> bool:
            num_members = int(vector[_NUM_MEMBERS])
            members = vector[_MEMBERS : _MEMBERS + num_members].int().tolist()
            if self._rank not in members:
                return False
            members.remove(self._rank)
            vector[_MEMBERS : _MEMBERS + num_members - 1] = torch.tensor(
                members, dtype=vector.dtype, device="cpu"
            )
            vector[_NUM_MEMBERS] = num_members - 1
            leaving.was_member = True
            return True

        leaving = Leaving(self._vectors.change(0, function))
        return leaving

    def free(self) -> None:
        """Frees the list. It is collective, and no change may be in flight."""
        self._vectors.free()
