"""The rules of the rendezvous, in which hosts form a worker group. They are functions of the hosts' statuses.

The terms are torchelastic's, but there is no store, because any host may be lost. Instead, each host's agent, its
process of `pushreduce run`, publishes a `HostStatus`. A host whose script is ready proposes a group. It trains once all
members propose that group, or once a member already trains in it. A group stands until one member is lost or stops. Its
other members then stop too, and start their scripts again for the next round, which means the next rendezvous.

A host joins as a newcomer until it has completed a rendezvous. `HostStatus.facts`, such as the seed, must be equal on
all members.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Literal

from msgspec import Meta, Struct

from pushreduce.communication.interface.agent_messages import Resumption
from pushreduce.communication.interface.peer_messages import Count, Label, Name
from pushreduce.communication.runtime.job import job_facts
from pushreduce.run.agent import quorum
from pushreduce.run.agent.quorum import Electorate, Voter
from pushreduce.settings.error_text import numbered

MAX_RANKS = 64
"""The most processes that one host may have."""
MAX_FILES = 100
"""The most files of one kind that a status names."""
MAX_FAILURES = 3
"""The number of crashes or losses within an hour after which a host is left out."""
_SECONDS_TO_REGROUP = 10.0
"""The time that a restart takes beyond the script's start-up, for saving, fetching, and `auto`'s measurements."""

Phase = Literal["waiting", "loading", "ready", "training", "stopping", "finished", "failed"]
"""The state of a host's agent.

| Phase | Meaning | Next phase |
| --- | --- | --- |
| waiting | The script has not started, because too few hosts can be reached. | loading, once there are enough |
| loading | The script has started, and loads its model and data. | ready, once all its ranks ask to connect |
| ready | The host has published its facts, and takes part in the rendezvous. | training, once the members agree |
| training | The ranks know their worker group, and the script runs. | finished, or stopping if the group changes |
| stopping | The ranks save their last complete step. | loading, or finished if the script needed no other rank |
| finished | The script has ended with code 0. The agent stays while other members need it. | None |
| failed | An error ends the job. The agent stays until the others have heard of it. | None |

Any phase but finished can lead to failed. A host also goes back to loading if its script crashes before it trains, or
if the rendezvous changes whether it reports. A host that leaves by itself, as after a signal, just disappears.
"""


class GroupMember(Struct, frozen=True, array_like=True):
    """One start of the script on one host, as a worker group lists it."""

    name: Name
    """The network's name for the host's agent."""
    attempt_id: Name
    """A random name for this start of the script."""
    label: Label
    """The name of the host in messages."""
    num_ranks: Annotated[int, Meta(ge=1, le=MAX_RANKS)]
    """The number of the script's processes on the host."""


WorkerGroup = tuple[GroupMember, ...]
"""The hosts that train together, in the order of their ranks."""


class UsedFiles(Struct, frozen=True):
    """The files that a host's script has used last, by the names that they would have on other hosts."""

    loaded: Annotated[dict[str, str], Meta(max_length=MAX_FILES)] = {}
    """The digests of its checkpoints."""
    digests: Annotated[tuple[str, ...], Meta(max_length=MAX_FILES)] = ()
    """Those digests, and those of the checkpoints that have been deleted since."""
    saved: Annotated[tuple[str, ...], Meta(max_length=MAX_FILES)] = ()
    missing: Annotated[tuple[str, ...], Meta(max_length=MAX_FILES)] = ()
    """The possible paths in its error that the host lacks."""


class HostStatus(Struct, frozen=True):
    """The state of one host, which its agent publishes to all others."""

    member: GroupMember
    identity: Name
    """A name for the host that, unlike the member's, stays the same if its command is started again."""
    phase: Phase = "waiting"
    position: Count = 0
    """The host's index in the user's list. Hosts that are not listed come last."""
    num_rounds: Count = 0
    """The number of rendezvous that the host has completed. If there are none, it is a newcomer."""
    is_on_probation: bool = False
    """Whether the host has joined a running job and has yet to complete a step, so that an error only leaves it out."""
    reports: bool = False
    """Whether the host's script has been started as the one that reports, which logs to W&B and uploads the model."""
    is_leaving: bool = False
    """Whether the host has said that it will not take part in another round, as after a signal."""
    facts: dict[str, str] = {}
    """The values that must be the same on all hosts. Each key names its value in messages. See `job_facts`."""
    devices: Label = ""
    """What the host's processes compute on, as a phrase for the user."""
    resumption: Resumption = "none"
    """How the script continues after a restart: not at all, from its checkpoints, or from a state saved on demand."""
    group: WorkerGroup = ()
    """The worker group that a ready host proposes, or with which the host trains."""
    refusals: dict[Name, str] = {}
    """The reasons for which this host leaves out others, by their attempt IDs."""
    electorate: Electorate = Electorate()
    """The last worker group that could upload, as far as the host knows."""
    is_apart: bool = False
    """Whether the host's group must not upload, because other hosts may be training without it."""
    lacks_upload: bool = False
    """Whether the host has finished, and has left out an upload because of `is_apart`."""
    state_folder: str = ""
    """The folder in which the host has found saved training states of its command at its start, if any."""
    finished_note: str = ""
    """The file which says that the host has finished the command's job without some other host, if it exists."""
    signalled_host: Label = ""
    """A member of the group that has received a signal, once this host's script under `--ddp` can know that."""
    files: UsedFiles = UsedFiles()
    line_about_files: str = ""
    """A line about a file that only this host or only another one has, once the script has ended."""
    error: str = ""
    """The error's text, if the host has failed, or leaves because of an error on probation."""
    exit_code: Annotated[int, Meta(ge=0, le=255)] = 0

    @property
    def precedence(self) -> tuple[bool, bool, int, int, str]:
        """The key by which the members of a group are sorted, smallest first.

        Rank 0 should be on the host that reports and has all the trainer's checkpoints. Newcomers therefore come last.
        Otherwise, a host that reports comes first, then those with more rounds, and then the user's list decides.
        """
        is_newcomer = self.num_rounds == 0
        return is_newcomer, not self.reports, -self.num_rounds, self.position, self.member.name


def active(statuses: Collection[HostStatus]) -> list[HostStatus]:
    """Returns the hosts that can take part in the next round."""
    return [
        status for status in statuses if status.phase not in ("finished", "failed") and not status.is_leaving
    ]


def has_begun(statuses: Collection[HostStatus]) -> bool:
    """Returns whether the job has begun, which means that one of these hosts has completed a rendezvous."""
    return any(status.num_rounds for status in statuses)


def proposal(own: HostStatus, others: Collection[HostStatus], min_hosts: int) -> WorkerGroup:
    """Returns the worker group that a ready host proposes, or () while it has to wait.

    The first round needs all active hosts, and at least `min_hosts`. A later round needs those that have trained, and
    takes in ready newcomers too if the script can save its state on demand for them. All members must have the same
    facts.
    """
    hosts = active([own, *others])
    is_first_round = not has_begun(hosts)
    # Hosts that have trained do not wait while a newcomer loads its model.
    needed = [status for status in hosts if status.num_rounds or is_first_round]
    if any(status.phase != "ready" for status in needed) or (is_first_round and len(hosts) < min_hosts):
        return ()
    # The host that will be first in the group is the one whose facts all others must match.
    first = min(needed, key=lambda status: status.precedence)
    candidates = hosts if first.resumption == "on demand" else needed
    members = [status for status in candidates if status.phase == "ready" and not difference(first, status)]
    if own not in members or any(status not in members for status in needed):
        return ()
    return tuple(status.member for status in sorted(members, key=lambda status: status.precedence))


def agreed_group(own: HostStatus, others: Mapping[str, HostStatus]) -> WorkerGroup:
    """Returns the group with which a ready host now trains, or () if there is no agreement yet.

    That is a group which includes this host and in which another already trains, or else this host's proposal once all
    its members propose the same. `others` has the other hosts' statuses by their members' names.
    """
    for other in others.values():
        if other.phase == "training" and own.member in other.group:
            return other.group
    partners = (others.get(member.name) for member in own.group if member != own.member)
    all_agree = all(
        partner and partner.phase == "ready" and partner.group == own.group for partner in partners
    )
    return own.group if all_agree else ()


def statuses_of(group: WorkerGroup, known: Collection[HostStatus]) -> list[HostStatus]:
    """Returns the members' statuses in the group's order, as far as they are known."""
    by_name = {status.member.name: status for status in known}
    return [by_name[member.name] for member in group if member.name in by_name]


def is_on_probation(own: HostStatus, group: WorkerGroup, members: Collection[HostStatus]) -> bool:
    """Returns whether a host that enters `group` is new to a job which other members can continue without it."""

    def has_trained_before(status: HostStatus) -> bool:
        has_entered = status.group == group and status.phase != "ready"
        return status.num_rounds > has_entered and not status.is_on_probation

    return not has_trained_before(own) and any(map(has_trained_before, members))


def election(group: WorkerGroup, known: Collection[HostStatus]) -> tuple[Electorate, list[Voter]]:
    """Decides by the rule in `quorum` whether a new group may upload.

    If the group may upload, it becomes the new electorate, and is returned with an empty list. Otherwise, the result is
    the previous electorate, and the voters that the group lacks. If a member already trains in the group with the right
    to upload, that member's electorate is adopted.

    Args:
        known: the last status of every host that this one has seen, including its own.
    """
    members = statuses_of(group, known)
    for status in members:
        has_held_election = status.phase == "training" and status.group == group and not status.is_apart
        if has_held_election:
            return status.electorate, []
    previous = max((status.electorate for status in known), key=lambda electorate: electorate.number)
    voters = tuple(Voter(status.member.name, status.identity, status.member.label) for status in members)
    leavers = {status.member.name for status in known if status.is_leaving}
    if missing := quorum.missing_voters(previous, voters, leavers):
        return previous, missing
    return Electorate(previous.number + 1, voters), []


def difference(first: HostStatus, second: HostStatus) -> str:
    """Returns a message about how the facts of two ready hosts differ, or "" if they can train together."""
    return job_facts.difference([first.facts, second.facts], labels_of([first.member, second.member]))


def finished_before(statuses: Collection[HostStatus]) -> str:
    """Returns why hosts must not start, if one would resume a job that another has finished, or ""."""
    finished = next((status for status in statuses if status.finished_note), None)
    # A late host was absent when the job finished, and so still has a state from which it would resume.
    late = next((status for status in statuses if status.state_folder and not status.finished_note), None)
    if finished is None or late is None or has_begun(statuses):
        return ""
    finished_host, late_host = labels_of([finished.member, late.member])
    return (
        f"{finished_host} has finished this job without {late_host}: take the model from {finished_host}. "
        f"To train again and replace it, delete {late.state_folder} on {late_host}. "
        f"To resume that state instead, delete {finished.finished_note} on {finished_host}"
    )


def unreliability(num_failures: int) -> str:
    """Returns the reason to leave out a host that has recently been lost this often, or "" if it may join."""
    if num_failures < MAX_FAILURES:
        return ""
    return f"it has been lost {num_failures} times within an hour: repair it or its link"


def obstacle(
    own: HostStatus, newcomer: HostStatus, num_failures: int, seconds_left: float, start_up_seconds: float
) -> str:
    """Returns why a group that is training should not restart for a newcomer, or "" if it should.

    The newcomer must save more time than the restart costs, where all ranks count as equally fast. For example, one
    rank that joins three with 400 s left saves 100 s.

    Args:
        own: the status of the group's first host, which decides.
        num_failures: how often the newcomer has recently been lost.
        seconds_left: the time that the job would still take without the newcomer.
        start_up_seconds: the time that the script needs to become ready.
    """
    if found := difference(own, newcomer):
        return found
    if own.resumption != "on demand":
        return (
            "the job has begun, and its script cannot hand over its state: to use this host, start the job again with "
            "a --min-hosts that counts it"
        )
    if found := unreliability(num_failures):
        return found
    num_new = newcomer.member.num_ranks
    saved_seconds = seconds_left * num_new / (num_new + sum(member.num_ranks for member in own.group))
    cost = start_up_seconds + _SECONDS_TO_REGROUP
    if saved_seconds < cost:
        return (
            f"it would save about {saved_seconds:.0f} s, and a restart takes {cost:.0f} s: take the model from another "
            "host when the job has ended"
        )
    return ""


def wants_to_join(other: HostStatus, group: WorkerGroup) -> bool:
    """Returns whether `other` is a host that `group` could take in.

    That is a ready host outside the group, or the first host of a group that has no host in common with it.
    Such a second group forms if hosts train on by themselves during an outage.
    """
    if other.phase in ("training", "stopping"):
        are_apart = {member.name for member in group}.isdisjoint(member.name for member in other.group)
        leads_its_group = bool(other.group) and other.group[0] == other.member
        return are_apart and leads_its_group
    return other.phase == "ready" and other.member not in group


def has_to_leave(own: HostStatus, other: HostStatus) -> bool:
    """Returns whether this host's group must give way to that of `other`, after each has refused to merge.

    The group that may upload goes on. If both or neither may, the larger group goes on, and `precedence` breaks a tie.
    """
    have_refused_each_other = (
        own.member.attempt_id in other.refusals and other.member.attempt_id in own.refusals
    )
    winner = min(own, other, key=lambda status: (status.is_apart, -len(status.group), status.precedence))
    return have_refused_each_other and winner is other


def labels_of(members: Sequence[GroupMember]) -> list[str]:
    """Returns the members' names for messages. Equal ones are numbered, as in "vm" and "vm (2)"."""
    return numbered([member.label for member in members])
