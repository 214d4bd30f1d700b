"""Decides which worker group, a set of hosts that train together, may upload the job's results, such as its model.

A host cannot tell a dead host from one that trains on behind a network partition, so two groups may exist at once.

The voters are the hosts of the last group that could upload. A new group may upload if it has more than half of them,
or exactly half including the first voter. Voters that have announced their leaving do not count. Two sides of a
partition cannot both meet that condition.

For example, if the voters A, B, C and D split into A, B and C, D, only the side of A may upload. If they split into A
and B, C, D, only the three may.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import Struct

from pushreduce.communication.interface.peer_messages import Count, Label, Name


class Voter(Struct, frozen=True, array_like=True):
    """One host of a worker group."""

    name: Name
    """The network's name for the host's agent, which is its process of `pushreduce run`."""
    identity: Name
    """A name that stays the same if the host's command is started again."""
    label: Label
    """The name of the host in messages."""


class Electorate(Struct, frozen=True, array_like=True):
    """The hosts of a worker group that could upload, in its order. There are none before the first rendezvous."""

    number: Count = 0
    """The serial number of the electorate, by which hosts tell which of two is the later one."""
    voters: tuple[Voter, ...] = ()


def missing_voters(electorate: Electorate, group: Sequence[Voter], leavers: Collection[str]) -> list[Voter]:
    """Returns the absent voters because of which `group` must not upload, or an empty list if it may upload.

    Args:
        electorate: the last group that could upload.
        group: the hosts of the new group.
        leavers: the names of the agents that have announced that they leave the job.
    """
    voters = [voter for voter in electorate.voters if voter.name not in leavers]
    present_names = {member.name for member in group}
    absent = [voter for voter in voters if voter.name not in present_names]
    # A voter whose command was started again has a new name, and has forgotten the groups that it was in. It therefore
    # counts as present only if all absent voters are back in this way.
    identities_of_present_voters = {voter.identity for voter in voters if voter.name in present_names}
    identities_with_new_names = {member.identity for member in group} - identities_of_present_voters
    if all(voter.identity in identities_with_new_names for voter in absent):
        return []
    is_majority = 2 * len(absent) < len(voters)
    wins_tie = 2 * len(absent) == len(voters) and voters[0] not in absent
    return [] if is_majority or wins_tie else absent
