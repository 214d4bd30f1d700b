"""Finds the hosts that can all reach each other, and connects them as a numbered membership.

The first host of a membership that still answers proposes the next one in its status. The others acknowledge it in
theirs, and connect only once all have done so. A broken membership is first repaired among its own hosts. A working one
takes in other memberships as a whole, and carries on until the larger mesh is connected.

This is no consensus protocol. After a partition, each side has a membership, and `ledger.elect` decides between their
models when they meet again. A host that lacks the elected model stays outside until it has recovered.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta

from pushreduce.communication.interface.host_network import HostNetwork, Mesh
from pushreduce.communication.interface.peer_messages import MAX_HOSTS, BadMessageError, Count, Label, Name

_SECONDS_FOR_LATECOMERS = 10.0
"""The time for which a job that could start waits for the other listed hosts, which then need not recover."""
_SECONDS_FOR_CALLERS = 3.0
"""The time for which the only listed host waits for those that are trying to reach it."""
_NUM_OLD_TOKENS = 32
_Names = Annotated[tuple[Name, ...], Meta(min_length=1, max_length=MAX_HOSTS)]


class Membership(NamedTuple):
    """A set of hosts that take rounds together."""

    number: Count
    token: Label
    """A unique identifier. Two sides of a partition may use the same number."""
    hosts: _Names
    """The hosts' names. The first has proposed the membership."""


class Status(NamedTuple):
    """The state that a host publishes to all others."""

    label: Label
    entry: Label
    origin: Label
    """The origin of the model with which the host runs, or "" if it does not."""
    is_finished: bool
    """Whether the host has started with the final model."""
    download: tuple[Name, Label] | None
    """The host from which it fetches the model, and the token of their mesh."""
    ended_uploads: tuple[Label, ...]
    """The last of those tokens whose meshes the host has closed."""
    is_recovering: bool
    hears: frozenset[Name]
    live_members: _Names
    """The hosts of `current` that are still there, or else this host alone. The first is their proposer."""
    current: Membership | None
    is_broken: bool
    needs_repair: bool
    """Whether `current` is broken, and some of the live members have a model with which they can go on."""
    next: Membership | None
    """The membership that the host proposes or acknowledges."""
    given_up: Label
    """The token of the last one that it will never enter."""

    @property
    def is_running(self) -> bool:
        return bool(self.origin)

    @property
    def precedence(self) -> tuple[bool, int, str]:
        return self.is_running, len(self.live_members), self.live_members[0]

    def has_member(self, name: str) -> bool:
        return self.current is not None and name in self.current.hosts

    def has_accepted(self, membership: Membership) -> bool:
        return any(known and known.token == membership.token for known in (self.next, self.current))


class Roster:
    """One host's side of the agreement. Call `update` whenever the network has news."""

    def __init__(self, network: HostNetwork, warn: Callable[[str], object]) -> None:
        self._network = network
        self._name = network.name
        self._warn = warn
        # The caller sets the next four, which are published in the `Status`.
        self.origin = ""
        self.is_finished = False
        self.is_recovering = False
        self.download: tuple[str, str] | None = None
        self._ended_uploads: tuple[str, ...] = ()
        self._excluded: frozenset[str] = frozenset()
        self.current: Membership | None = None
        self.mesh: Mesh | None = None
        """The mesh of `current`, or None if that is broken."""
        self._next: Membership | None = None
        self._next_mesh: Mesh | None = None
        self._given_up = ""
        self._num_proposed = 0
        self._has_failed_to_connect = False
        self._used_tokens: deque[str] = deque(maxlen=_NUM_OLD_TOKENS)
        self._could_start_at: float | None = None
        self._published: Status | None = None
        self._seen: object = None
        self.reachable: Mapping[str, Status] = {}
        """The other hosts that also hear this one. A status that names this start of the host cannot be a replay."""

    @property
    def is_running(self) -> bool:
        return bool(self.origin)

    def asked_for_model(self) -> list[tuple[str, str]]:
        """Returns the name and the token of each host that fetches the model from this one."""
        downloads = ((name, status.download) for name, status in self.reachable.items() if self.is_running)
        return [
            (name, download[1])
            for name, download in downloads
            if download and download[0] == self._name and download[1] not in self._ended_uploads
        ]

    def end_upload(self, token: str) -> None:
        self._ended_uploads = (token, *self._ended_uploads[:_NUM_OLD_TOKENS])
        self._network.news.set()

    def is_download_refused(self) -> bool:
        source, token = self.download or ("", "")
        return source in self.reachable and token in self.reachable[source].ended_uploads

    def begin_recovery(self) -> None:
        """Leaves the membership, and enters no other until `is_recovering` is reset."""
        self.abandon()
        self._drop_next(permanently=True)
        self.current = None
        self.origin = ""
        self.is_recovering = True

    def exclude(self, name: str, error: BadMessageError) -> None:
        if name in self.reachable and name not in self._excluded:
            self._warn(
                f"{self.reachable[name].label} is left out, because it has sent {error}: start it again"
            )
        self._excluded |= {name}

    @property
    def can_switch(self) -> bool:
        """Whether the next membership is connected."""
        return self._next_mesh is not None and self._next_mesh.is_connected and not self._next_mesh.has_failed

    def switch(self) -> tuple[Membership, Mesh]:
        """Enters the next membership."""
        assert self._next is not None
        assert self._next_mesh is not None
        self.abandon()
        self.current = self._next
        self.mesh = self._next_mesh
        self._next = None
        self._next_mesh = None
        self._has_failed_to_connect = False
        return self.current, self.mesh

    def update(self) -> None:
        statuses = self._network.statuses()
        meshes = (self.mesh, self._next_mesh)
        own = self.origin, self.download, self._ended_uploads, self._network.entry, self._excluded
        seen = statuses, own, self.current, [mesh and mesh.has_failed for mesh in meshes]
        if seen == self._seen and self.is_running:
            return
        self._seen = seen
        statuses = {name: status for name, status in statuses.items() if name not in self._excluded}
        self.reachable = {name: status for name, status in statuses.items() if self._name in status.hears}
        live_members = self._live_members()
        if self.mesh is not None and not self._is_intact(live_members):
            self.abandon()
        if not self.is_recovering:
            self._choose_next(self._status(statuses, live_members))
        if self._next is not None and self._next_mesh is None and self._all_accept(self._next):
            self._next_mesh = self._network.connect(self._next.token, self._next.hosts)
            self._used_tokens.append(self._next.token)
        if (status := self._status(statuses, live_members)) != self._published:
            self._published = status
            self._network.publish(status, is_running=self.is_running)

    def _status(self, statuses: Mapping[str, Status], live_members: tuple[str, ...]) -> Status:
        is_broken = self.current is not None and self.mesh is None
        has_model = self.is_running or any(
            statuses[host].is_running for host in live_members if host != self._name
        )
        return Status(
            label=self._network.label,
            entry=self._network.entry,
            origin=self.origin,
            is_finished=self.is_finished,
            download=self.download,
            ended_uploads=self._ended_uploads,
            is_recovering=self.is_recovering,
            hears=frozenset(statuses),
            live_members=live_members,
            current=self.current,
            is_broken=is_broken,
            needs_repair=is_broken and has_model,
            next=self._next,
            given_up=self._given_up,
        )

    # -- the current membership ------------------------------------------------------------------------------------

    def _live_members(self) -> tuple[str, ...]:
        if (current := self.current) is None:
            return (self._name,)

        def is_there(status: Status | None) -> bool:
            # During a switch, some hosts may be a membership ahead of the others, or may never follow them.
            return status is not None and (status.has_accepted(current) or status.has_member(self._name))

        return tuple(
            host for host in current.hosts if host == self._name or is_there(self.reachable.get(host))
        )

    def _is_intact(self, live_members: tuple[str, ...]) -> bool:
        assert self.current is not None
        assert self.mesh is not None
        current = self.current

        def takes_part(status: Status) -> bool:
            if status.current == current:
                return not status.is_broken
            return status.next == current or (
                status.current is not None and status.current.number > current.number
            )

        others = (self.reachable[host] for host in live_members if host != self._name)
        return live_members == current.hosts and not self.mesh.has_failed and all(map(takes_part, others))

    def abandon(self) -> None:
        """Gives up the current membership, so that it is repaired."""
        if self.mesh is not None:
            self.mesh.close()
            self.mesh = None
            self._seen = None

    # -- the next membership ---------------------------------------------------------------------------------------

    def _choose_next(self, own: Status) -> None:
        if self._next is not None and not self._is_viable(self._next):
            self._has_failed_to_connect = self._next_mesh is not None
            self._drop_next(permanently=True)
        if self._next_mesh is not None:
            return
        chosen = self._best_proposal(own)
        if chosen is not None and chosen.token in self._used_tokens:  # Its proposer is behind.
            self._given_up = chosen.token
            chosen = None
            self._seen = None
        if chosen is None and own.live_members[0] == self._name:
            chosen = self._own_proposal(own)
        if chosen != self._next:
            self._drop_next(permanently=False)
            self._next = chosen

    def _drop_next(self, *, permanently: bool) -> None:
        if self._next is not None and permanently:
            self._given_up = self._next.token
        if self._next_mesh is not None:
            self._next_mesh.close()
        self._next = None
        self._next_mesh = None

    def _others_in(self, membership: Membership) -> list[Status | None]:
        return [self.reachable.get(host) for host in membership.hosts if host != self._name]

    def _all_accept(self, membership: Membership) -> bool:
        return all(status and status.has_accepted(membership) for status in self._others_in(membership))

    def _is_viable(self, membership: Membership) -> bool:
        if self._next_mesh is not None:
            return not self._next_mesh.has_failed and self._all_accept(membership)
        return all(
            status
            and status.given_up != membership.token
            and (
                status.current is None
                or status.current.number < membership.number
                or status.current == membership
            )
            for status in self._others_in(membership)
        )

    def _best_proposal(self, own: Status) -> Membership | None:
        """Returns the proposal of the first live member, or of a host with precedence that takes in all of them."""
        proposals = [
            (status.precedence, proposal)
            for name, status in self.reachable.items()
            if (proposal := status.next) is not None
            and proposal.hosts[0] == name
            and proposal.number > (self.current.number if self.current else 0)
            and proposal.token != self._given_up
            and self._name in proposal.hosts
            and (
                name == own.live_members[0]
                or (
                    not own.needs_repair
                    and status.precedence > own.precedence
                    and {*own.live_members} <= {*proposal.hosts}
                )
            )
            and all(self._others_in(proposal))
        ]
        return max(proposals)[1] if proposals else None

    def _own_proposal(self, own: Status) -> Membership | None:
        hosts = [self._name]
        for member in own.live_members[1:]:
            hosts += self._if_all_reachable([member], hosts)
        for group in () if own.needs_repair else self._newcomers(own):
            hosts += self._if_all_reachable(group, hosts)
        statuses = [own, *(self.reachable[host] for host in hosts[1:])]
        is_needless = self.mesh is not None and len(hosts) <= len(own.live_members)
        if is_needless or not (
            any(status.is_running for status in statuses) or self._is_time_to_start(statuses)
        ):
            return None
        if self._next is not None and self._next.hosts == tuple(hosts):
            return self._next
        self._num_proposed += 1
        number = 1 + max((status.current.number for status in statuses if status.current), default=0)
        return Membership(number, f"{self._name} {self._num_proposed}", tuple(hosts))

    def _newcomers(self, own: Status) -> list[tuple[str, ...]]:
        """Returns the hosts of the other memberships that would follow this one. A new host is one of its own."""
        groups = sorted(
            status.live_members
            for name, status in self.reachable.items()
            if status.live_members[0] == name
            and status.precedence < own.precedence
            and not (status.needs_repair or status.is_recovering)
        )
        if self._has_failed_to_connect and self.is_running and groups:
            # One host whose link keeps breaking must not keep all others out.
            return [random.Random(self._given_up).choice(groups)]
        return groups

    def _if_all_reachable(self, group: Sequence[str], hosts: Sequence[str]) -> Sequence[str]:
        """Returns `group` if all its hosts and `hosts` hear each other, and otherwise nothing."""
        reachable = self.reachable
        fits = all(
            name in reachable
            and name not in hosts
            and all(host in reachable[name].hears and name in reachable[host].hears for host in hosts[1:])
            for name in group
        )
        return group if fits else ()

    def _is_time_to_start(self, statuses: Sequence[Status]) -> bool:
        """Returns whether to start the job. It takes most listed hosts, so that a cut-off one cannot start a second."""
        entries = {status.entry for status in (*statuses, *self.reachable.values())}.intersection(
            self._network.listed
        )
        num_listed = len(self._network.listed)
        is_allowed = 2 * len(entries) > num_listed or any(status.is_finished for status in statuses)
        if any(status.is_running for status in self.reachable.values()) or not is_allowed:
            self._could_start_at = None
            return False
        now = self._network.clock.now()
        self._could_start_at = now if self._could_start_at is None else self._could_start_at
        if len({status.entry for status in statuses} & entries) < num_listed:
            return now >= self._could_start_at + _SECONDS_FOR_LATECOMERS
        return num_listed > 1 or now >= self._could_start_at + _SECONDS_FOR_CALLERS

    def reason_for_waiting(self) -> str:
        """Returns why this host is in no working membership, with the remedy."""
        network = self._network
        statuses = self._network.statuses()
        if running := [status.label for status in statuses.values() if status.is_running]:
            return (
                f"{running[0]} answers, but this host does not reach all of the job's hosts: list a host that all can "
                "reach"
            )
        if network.difference and self._could_start_at is None:
            return network.difference
        if self.is_recovering:
            return "the hosts that have the model are gone: start one of them again"
        if self._could_start_at is not None:
            return "the other listed hosts may still be starting"
        missing = set(network.listed) - {network.entry, *(status.entry for status in statuses.values())}
        return (
            f"there is no answer from {', '.join(sorted(missing)) or 'the other hosts'}, and a job starts only with "
            "more than half of the listed hosts: start the same command there, open its port, or correct the list"
        )
