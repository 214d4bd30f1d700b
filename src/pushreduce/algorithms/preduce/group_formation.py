"""The group that is forming: a list of ranks in the memory of rank 0, which any rank changes alone.

Owns who is in it, and that workers do not meet the same others for ever: who has averaged together goes on together,
would be ready together again, and a few islands would train apart (Miao et al. call such groups frozen). What a group
does is `algorithm.py`'s.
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
    """Once `change` is done: whether the rank was in the group, which was still forming, and has left it."""

    change: Change
    was_member: bool = False


class FormingGroup:
    """See above. Opening is collective.

    Args:
        communicator: this rank's.
        group_size: members at which a group is complete, and another begins to form.
    """

    def __init__(self, communicator: Communicator, group_size: int) -> None:
        self._rank, self._group_size = communicator.rank, group_size
        self._may_stay_out = communicator.size >= 2 * group_size  # there are others for another group
        self._last_groups = slice(_MEMBERS + group_size, _MEMBERS + group_size + communicator.size)
        # The number of the group, how many have joined, and who; then every rank's last group. All exact in float64.
        own = torch.zeros(self._last_groups.stop if communicator.rank == 0 else 0, dtype=torch.float64)
        own[self._last_groups] = _NONE
        self._vectors = communicator.open_vectors(own)

    def join(self, has_joined: Callable[[int, list[int]], None]) -> Change:
        """This rank joins, unless all who are there are of its last group: then it stays out, once.

        Args:
            has_joined: is called with the group's number and its members so far, this rank last; where it stays out,
                with -1 and none. Under the lock.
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
        """This rank is no member any more, if its group is still forming."""

        def function(vector: torch.Tensor) -> bool:
            num_members = int(vector[_NUM_MEMBERS])
            members = vector[_MEMBERS : _MEMBERS + num_members].int().tolist()
            if self._rank not in members:
                return False
            members.remove(self._rank)
            vector[_MEMBERS : _MEMBERS + num_members - 1] = torch.tensor(members, dtype=vector.dtype)
            vector[_NUM_MEMBERS] = num_members - 1
            leaving.was_member = True
            return True

        leaving = Leaving(self._vectors.change(0, function))
        return leaving

    def free(self) -> None:
        """Collective; nothing may be under way."""
        self._vectors.free()
