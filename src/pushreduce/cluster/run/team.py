"""The rules by which hosts form a team. They are functions of the statuses that the hosts publish.

A host whose script is ready proposes a team, and trains once all members propose the same, or one already trains with
it. A team stands until one member is lost or stops. Its other members then stop too, and start their scripts again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Literal

from msgspec import Meta, Struct

from pushreduce.communication.interface.agent_messages import Resumption
from pushreduce.communication.interface.peer_messages import Count, Label, Name
from pushreduce.settings.error_text import numbered

MAX_RANKS = 64
MAX_FAILURES = 3
_SECONDS_TO_REGROUP = 10.0
"""What a restart takes beyond the script's start-up: saving, fetching, and `auto`'s measurements."""

Phase = Literal["waiting", "loading", "ready", "training", "stopping", "finished", "failed"]


class Member(Struct, frozen=True, array_like=True):
    name: Name
    ticket: Name
    label: Label
    num_ranks: Annotated[int, Meta(ge=1, le=MAX_RANKS)]


Team = tuple[Member, ...]


class Status(Struct, frozen=True):
    member: Member
    identity: Name
    """Unlike the name, it stays the same if the host's command is started again."""
    phase: Phase = "waiting"
    position: Count = 0
    """The place in the user's list. Other hosts come last."""
    num_teams: Count = 0
    """The teams in which the host has trained. If there are none, it is a newcomer."""
    reports: bool = False
    is_leaving: bool = False
    facts: dict[str, str] = {}
    resumption: Resumption = "none"
    team: Team = ()
    refusals: dict[Name, str] = {}
    """Why the team of which this is the first host leaves out others, by their tickets."""
    error: str = ""
    exit_code: Annotated[int, Meta(ge=0, le=255)] = 0

    @property
    def precedence(self) -> tuple[bool, bool, int, int, str]:
        """The first host has rank 0. It should be the one that reports, and has all of the trainer's checkpoints."""
        return not self.num_teams, not self.reports, -self.num_teams, self.position, self.member.name


def active(statuses: Collection[Status]) -> list[Status]:
    return [each for each in statuses if each.phase not in ("finished", "failed") and not each.is_leaving]


def has_begun(statuses: Collection[Status]) -> bool:
    return any(each.num_teams for each in statuses)


def proposal(own: Status, others: Collection[Status], min_hosts: int) -> Team:
    """Returns the team that a ready host wants, or none while it has to wait."""
    hosts = active([own, *others])
    is_first_team = not has_begun(hosts)
    # Hosts that have trained do not wait while a newcomer loads its model.
    needed = [each for each in hosts if each.num_teams or is_first_team]
    if any(each.phase != "ready" for each in needed) or (is_first_team and len(hosts) < min_hosts):
        return ()
    first = min(needed, key=lambda each: each.precedence)
    candidates = hosts if first.resumption == "on demand" else needed
    members = [each for each in candidates if each.phase == "ready" and not difference(first, each)]
    if own not in members or any(each not in members for each in needed):
        return ()
    return tuple(each.member for each in sorted(members, key=lambda each: each.precedence))


def agreed_team(own: Status, others: Mapping[str, Status]) -> Team:
    """Returns the team with which a ready host now trains, if any."""
    for each in others.values():
        if each.phase == "training" and own.member in each.team:
            return each.team
    partners = (others.get(each.name) for each in own.team if each != own.member)
    return (
        own.team if all(each and each.phase == "ready" and each.team == own.team for each in partners) else ()
    )


def difference(first: Status, second: Status) -> str:
    """Returns why two hosts whose scripts are ready cannot train together, or ""."""
    for subject in first.facts | second.facts:
        values = [each.facts.get(subject, "unknown") for each in (first, second)]
        if values[0] != values[1]:
            labels = labels_of([first.member, second.member])
            return (
                f"{subject} is {values[0]} on {labels[0]} but {values[1]} on {labels[1]}: give all hosts the same "
                "command, script, model and data"
            )
    return ""


def unreliability(num_failures: int) -> str:
    if num_failures < MAX_FAILURES:
        return ""
    return f"it has been lost {num_failures} times within an hour: repair it or its link"


def obstacle(
    own: Status, newcomer: Status, num_failures: int, seconds_left: float, start_up_seconds: float
) -> str:
    """Returns why a team that trains does not restart for a newcomer, or "". All ranks count as equally fast."""
    if found := difference(own, newcomer):
        return found
    if own.resumption != "on demand":
        return (
            "the job has begun, and its script cannot hand over its state: start all hosts with --min-hosts"
        )
    if found := unreliability(num_failures):
        return found
    num_new = newcomer.member.num_ranks
    saved_seconds = seconds_left * num_new / (num_new + sum(each.num_ranks for each in own.team))
    if saved_seconds < (cost := start_up_seconds + _SECONDS_TO_REGROUP):
        return (
            f"it would save about {saved_seconds:.0f} s, and a restart takes {cost:.0f} s: take the model from another "
            "host when the job has ended"
        )
    return ""


def wants_to_join(other: Status, team: Team) -> bool:
    """That includes the first host of a team that has trained apart during an outage."""
    if other.phase in ("training", "stopping"):
        are_apart = {each.name for each in team}.isdisjoint(each.name for each in other.team)
        return are_apart and other.team[:1] == (other.member,)
    return other.phase == "ready" and other.member not in team


def has_to_leave(own: Status, other: Status) -> bool:
    """Of two teams that have trained apart and will not join, only the larger or earlier one goes on."""
    is_mutual = own.member.ticket in other.refusals and other.member.ticket in own.refusals
    return is_mutual and (-len(other.team), other.precedence) < (-len(own.team), own.precedence)


def labels_of(members: Sequence[Member]) -> list[str]:
    return numbered([each.label for each in members])
