"""Finds the hosts that can all reach each other, and connects them as a numbered membership.

The first host of a membership that still answers proposes the next one in its status. The others acknowledge it in
theirs, and connect only once all have done so. A broken membership is first repaired among its own hosts. A working one
takes in other memberships as a whole, and carries on until the larger mesh is connected.

This is no consensus protocol. After a partition, each side has a membership, and `ledger.elect` decides between their
models when they meet again. A host that lacks the elected model stands aside until it has fetched it.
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
"""A job that could start waits this long for the other listed hosts, which then need not fetch the model."""
_SECONDS_FOR_CALLERS = 3.0
"""The only listed host waits this long for those that are trying to reach it."""
_NUM_OLD_TOKENS = 32
_Names = Annotated[tuple[Name, ...], Meta(min_length=1, max_length=MAX_HOSTS)]


class Membership(NamedTuple):
    number: Count
    token: Label
    """Two sides of a partition may use the same number, but never the same token."""
    hosts: _Names
    """The first has proposed it."""


class Status(NamedTuple):
    label: Label
    entry: Label
    origin: Label
    """That of the model with which the host runs, or "" if it does not."""
    is_finished: bool
    """Whether the host has started with the final model."""
    download: tuple[Name, Label] | None
    """The host from which it fetches the model, and the token of their mesh."""
    ended_uploads: tuple[Label, ...]
    """The last of those tokens whose meshes the host has closed."""
    is_aside: bool
    hears: frozenset[Name]
    mates: _Names
    """The hosts of `current` that are still there, or else this host alone. The first is their leader."""
    current: Membership | None
    is_broken: bool
    needs_repair: bool
    """Whether `current` is broken, and some of the mates have a model with which they can go on."""
    next: Membership | None
    """The membership that the host proposes or acknowledges."""
    given_up: Label
    """The token of the last one that it will never enter."""

    @property
    def is_running(self) -> bool:
        return bool(self.origin)

    @property
    def precedence(self) -> tuple[bool, int, str]:
        return self.is_running, len(self.mates), self.mates[0]

    def counts_on(self, name: str) -> bool:
        return self.current is not None and name in self.current.hosts

    def has_accepted(self, membership: Membership) -> bool:
        return any(each and each.token == membership.token for each in (self.next, self.current))


class Roster:
    """One host's side of the agreement. Call `update` whenever the network has news."""

    def __init__(self, network: HostNetwork, warn: Callable[[str], object]) -> None:
        self._network, self._name, self._warn = network, network.name, warn
        self.origin, self.is_finished, self.is_aside = "", False, False
        self.download: tuple[str, str] | None = None
        """These four are published in the `Status`."""
        self._ended_uploads: tuple[str, ...] = ()
        self._excluded: frozenset[str] = frozenset()
        self.current: Membership | None = None
        self.mesh: Mesh | None = None
        """The mesh of `current`, or None if that is broken."""
        self._next: Membership | None = None
        self._next_mesh: Mesh | None = None
        self._given_up, self._num_proposed, self._is_wary = "", 0, False
        self._used_tokens: deque[str] = deque(maxlen=_NUM_OLD_TOKENS)
        self._could_start_at: float | None = None
        self._published: Status | None = None
        self._seen: object = None
        self.friends: Mapping[str, Status] = {}
        """The other hosts that also hear this one. A status that names this start of the host cannot be a replay."""

    @property
    def is_running(self) -> bool:
        return bool(self.origin)

    def asked_for_model(self) -> list[tuple[str, str]]:
        """Returns the name and the token of each host that fetches the model from this one."""
        downloads = ((name, each.download) for name, each in self.friends.items() if self.is_running)
        return [
            (name, each[1])
            for name, each in downloads
            if each and each[0] == self._name and each[1] not in self._ended_uploads
        ]

    def end_upload(self, token: str) -> None:
        self._ended_uploads = (token, *self._ended_uploads[:_NUM_OLD_TOKENS])
        self._network.news.set()

    def is_download_refused(self) -> bool:
        source, token = self.download or ("", "")
        return source in self.friends and token in self.friends[source].ended_uploads

    def stand_aside(self) -> None:
        """Leaves the membership, and enters no other until `is_aside` is reset."""
        self.abandon()
        self._drop_next(for_good=True)
        self.current, self.origin, self.is_aside = None, "", True

    def exclude(self, name: str, error: BadMessageError) -> None:
        if name in self.friends and name not in self._excluded:
            self._warn(f"{self.friends[name].label} is left out, because it has sent {error}: start it again")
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
        self.current, self.mesh, self._next, self._next_mesh = self._next, self._next_mesh, None, None
        self._is_wary = False
        return self.current, self.mesh

    def update(self) -> None:
        statuses, meshes = self._network.statuses(), (self.mesh, self._next_mesh)
        own = self.origin, self.download, self._ended_uploads, self._network.entry, self._excluded
        seen = statuses, own, self.current, [each and each.has_failed for each in meshes]
        if seen == self._seen and self.is_running:
            return
        self._seen = seen
        statuses = {name: each for name, each in statuses.items() if name not in self._excluded}
        self.friends = {name: each for name, each in statuses.items() if self._name in each.hears}
        mates = self._mates()
        if self.mesh is not None and not self._is_intact(mates):
            self.abandon()
        if not self.is_aside:
            self._choose_next(self._status(statuses, mates))
        if self._next is not None and self._next_mesh is None and self._all_accept(self._next):
            self._next_mesh = self._network.connect(self._next.token, self._next.hosts)
            self._used_tokens.append(self._next.token)
        if (status := self._status(statuses, mates)) != self._published:
            self._published = status
            self._network.publish(status, is_running=self.is_running)

    def _status(self, statuses: Mapping[str, Status], mates: tuple[str, ...]) -> Status:
        is_broken = self.current is not None and self.mesh is None
        has_model = self.is_running or any(statuses[each].is_running for each in mates if each != self._name)
        return Status(
            label=self._network.label,
            entry=self._network.entry,
            origin=self.origin,
            is_finished=self.is_finished,
            download=self.download,
            ended_uploads=self._ended_uploads,
            is_aside=self.is_aside,
            hears=frozenset(statuses),
            mates=mates,
            current=self.current,
            is_broken=is_broken,
            needs_repair=is_broken and has_model,
            next=self._next,
            given_up=self._given_up,
        )

    # -- the current membership ------------------------------------------------------------------------------------

    def _mates(self) -> tuple[str, ...]:
        if (current := self.current) is None:
            return (self._name,)

        def is_there(status: Status | None) -> bool:
            # During a switch, some hosts may be a membership ahead of the others, or may never follow them.
            return status is not None and (status.has_accepted(current) or status.counts_on(self._name))

        return tuple(each for each in current.hosts if each == self._name or is_there(self.friends.get(each)))

    def _is_intact(self, mates: tuple[str, ...]) -> bool:
        assert self.current is not None
        assert self.mesh is not None
        current = self.current

        def takes_part(status: Status) -> bool:
            if status.current == current:
                return not status.is_broken
            return status.next == current or (
                status.current is not None and status.current.number > current.number
            )

        others = (self.friends[each] for each in mates if each != self._name)
        return mates == current.hosts and not self.mesh.has_failed and all(map(takes_part, others))

    def abandon(self) -> None:
        """Gives up the current membership, so that it is repaired."""
        if self.mesh is not None:
            self.mesh.close()
            self.mesh = self._seen = None

    # -- the next membership ---------------------------------------------------------------------------------------

    def _choose_next(self, own: Status) -> None:
        if self._next is not None and not self._is_viable(self._next):
            self._is_wary = self._next_mesh is not None
            self._drop_next(for_good=True)
        if self._next_mesh is not None:
            return
        chosen = self._best_offer(own)
        if chosen is not None and chosen.token in self._used_tokens:  # Its proposer is behind.
            self._given_up, chosen, self._seen = chosen.token, None, None
        if chosen is None and own.mates[0] == self._name:
            chosen = self._proposal(own)
        if chosen != self._next:
            self._drop_next(for_good=False)
            self._next = chosen

    def _drop_next(self, *, for_good: bool) -> None:
        if self._next is not None and for_good:
            self._given_up = self._next.token
        if self._next_mesh is not None:
            self._next_mesh.close()
        self._next = self._next_mesh = None

    def _others_in(self, membership: Membership) -> list[Status | None]:
        return [self.friends.get(each) for each in membership.hosts if each != self._name]

    def _all_accept(self, membership: Membership) -> bool:
        return all(each and each.has_accepted(membership) for each in self._others_in(membership))

    def _is_viable(self, membership: Membership) -> bool:
        if self._next_mesh is not None:
            return not self._next_mesh.has_failed and self._all_accept(membership)
        return all(
            each
            and each.given_up != membership.token
            and (
                each.current is None or each.current.number < membership.number or each.current == membership
            )
            for each in self._others_in(membership)
        )

    def _best_offer(self, own: Status) -> Membership | None:
        """Returns the proposal of the own leader, or of a host with precedence that takes in all the own mates."""
        offers = [
            (status.precedence, offer)
            for name, status in self.friends.items()
            if (offer := status.next) is not None
            and offer.hosts[0] == name
            and offer.number > (self.current.number if self.current else 0)
            and offer.token != self._given_up
            and self._name in offer.hosts
            and (
                name == own.mates[0]
                or (
                    not own.needs_repair
                    and status.precedence > own.precedence
                    and {*own.mates} <= {*offer.hosts}
                )
            )
            and all(self._others_in(offer))
        ]
        return max(offers)[1] if offers else None

    def _proposal(self, own: Status) -> Membership | None:
        hosts = [self._name]
        for mate in own.mates[1:]:
            hosts += self._that_fit([mate], hosts)
        for group in () if own.needs_repair else self._newcomers(own):
            hosts += self._that_fit(group, hosts)
        statuses = [own, *(self.friends[each] for each in hosts[1:])]
        is_needless = self.mesh is not None and len(hosts) <= len(own.mates)
        if is_needless or not (any(each.is_running for each in statuses) or self._is_time_to_start(statuses)):
            return None
        if self._next is not None and self._next.hosts == tuple(hosts):
            return self._next
        self._num_proposed += 1
        number = 1 + max((each.current.number for each in statuses if each.current), default=0)
        return Membership(number, f"{self._name} {self._num_proposed}", tuple(hosts))

    def _newcomers(self, own: Status) -> list[tuple[str, ...]]:
        """Returns the hosts of the other memberships that would follow this one. A new host is one of its own."""
        groups = sorted(
            status.mates
            for name, status in self.friends.items()
            if status.mates[0] == name
            and status.precedence < own.precedence
            and not (status.needs_repair or status.is_aside)
        )
        if self._is_wary and self.is_running and groups:
            # One host whose link keeps breaking must not keep all others out.
            return [random.Random(self._given_up).choice(groups)]
        return groups

    def _that_fit(self, group: Sequence[str], hosts: Sequence[str]) -> Sequence[str]:
        """Returns `group` if all its hosts and `hosts` hear each other, and otherwise nothing."""
        friends = self.friends
        fits = all(
            name in friends
            and name not in hosts
            and all(each in friends[name].hears and name in friends[each].hears for each in hosts[1:])
            for name in group
        )
        return group if fits else ()

    def _is_time_to_start(self, statuses: Sequence[Status]) -> bool:
        """A job starts only with most of the listed hosts, so that a joiner who is cut off cannot start a second."""
        entries = {each.entry for each in (*statuses, *self.friends.values())}.intersection(
            self._network.listed
        )
        num_listed = len(self._network.listed)
        is_allowed = 2 * len(entries) > num_listed or any(each.is_finished for each in statuses)
        if any(each.is_running for each in self.friends.values()) or not is_allowed:
            self._could_start_at = None
            return False
        now = self._network.clock.now()
        self._could_start_at = now if self._could_start_at is None else self._could_start_at
        if len({each.entry for each in statuses} & entries) < num_listed:
            return now >= self._could_start_at + _SECONDS_FOR_LATECOMERS
        return num_listed > 1 or now >= self._could_start_at + _SECONDS_FOR_CALLERS

    def obstacle(self) -> str:
        """Returns why this host is in no working membership, with the remedy."""
        network, statuses = self._network, self._network.statuses()
        if running := [each.label for each in statuses.values() if each.is_running]:
            return (
                f"{running[0]} answers, but this host does not reach all of the job's hosts: list a host that all can "
                "reach"
            )
        if network.difference and self._could_start_at is None:
            return network.difference
        if self.is_aside:
            return "the hosts that have the model are gone: start one of them again"
        if self._could_start_at is not None:
            return "the other listed hosts may still be starting"
        missing = set(network.listed) - {network.entry, *(each.entry for each in statuses.values())}
        return (
            f"there is no answer from {', '.join(sorted(missing)) or 'the other hosts'}, and a job starts only with "
            "more than half of the listed hosts: start the same command there, open its port, or correct the list"
        )
