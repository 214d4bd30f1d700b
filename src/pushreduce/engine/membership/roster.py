"""Finds the hosts that can all reach each other, and connects them as a numbered membership.

The first host of a membership that still answers proposes the next one in its status. The others acknowledge it in
theirs, and connect only once all have done so. A broken membership is first repaired among its own hosts. A working one
takes in other memberships as a whole, and carries on until the larger mesh is connected.

This is no consensus protocol. After a partition, each side has a membership, and `ledger.elect` decides between their
models when they meet again.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from pushreduce.communication.interface.host_network import HostNetwork, Mesh

_SECONDS_FOR_LATECOMERS = 10.0
"""A job that could start waits this long for the other listed hosts, which then need not fetch the model."""


class Membership(NamedTuple):
    number: int
    token: str
    """Two sides of a partition may use the same number, but never the same token."""
    hosts: tuple[str, ...]
    """The first has proposed it."""


class Status(NamedTuple):
    label: str
    is_listed: bool
    is_running: bool
    """Whether the host has held the job's model."""
    may_start: bool
    """It is False for a host that has seen a running job but lacks its model, and so must not start another."""
    hears: frozenset[str]
    mates: tuple[str, ...]
    """The hosts of `current` that are still there, or else this host alone. The first is their leader."""
    current: Membership | None
    is_broken: bool
    needs_repair: bool
    """Whether `current` is broken, and some of the mates have a model with which they can go on."""
    next: Membership | None
    """The membership that the host proposes or acknowledges."""
    given_up: str
    """The token of the last one that it will never enter."""

    @property
    def precedence(self) -> tuple[bool, int, str]:
        return self.is_running, len(self.mates), self.mates[0]

    def counts_on(self, name: str) -> bool:
        return self.current is not None and name in self.current.hosts

    def has_accepted(self, membership: Membership) -> bool:
        return any(each and each.token == membership.token for each in (self.next, self.current))


class Roster:
    """One host's side of the agreement. Call `update` whenever the network has news."""

    def __init__(self, network: HostNetwork) -> None:
        self._network, self._name = network, network.name
        self.is_running, self.may_start = False, True
        self.current: Membership | None = None
        self.mesh: Mesh | None = None
        """The mesh of `current`, or None if that is broken."""
        self._next: Membership | None = None
        self._next_mesh: Mesh | None = None
        self._given_up, self._num_proposed, self._is_wary = "", 0, False
        self._could_start_at: float | None = None
        self._published: Status | None = None
        self._seen: object = None
        self._friends: Mapping[str, Status] = {}
        """The other hosts that also hear this one. A status that names this start of the host cannot be a replay."""

    @property
    def can_switch(self) -> bool:
        """Whether the next membership is connected."""
        return self._next_mesh is not None and self._next_mesh.is_connected and not self._next_mesh.has_failed

    def switch(self) -> None:
        """Enters the next membership."""
        self.abandon()
        self.current, self.mesh, self._next, self._next_mesh = self._next, self._next_mesh, None, None
        self._is_wary = False

    def update(self) -> None:
        statuses, meshes = self._network.statuses(), (self.mesh, self._next_mesh)
        seen = statuses, self.is_running, self.current, [each and each.has_failed for each in meshes]
        if seen == self._seen and self.is_running:
            return
        self._seen = seen
        self._friends = {name: each for name, each in statuses.items() if self._name in each.hears}
        mates = self._mates()
        if self.mesh is not None and not self._is_intact(mates):
            self.abandon()
        self._choose_next(self._status(statuses, mates))
        if self._next is not None and self._next_mesh is None and self._all_accept(self._next):
            self._next_mesh = self._network.connect(self._next.token, self._next.hosts)
        if (status := self._status(statuses, mates)) != self._published:
            self._published = status
            self._network.publish(status, is_running=self.is_running)

    def _status(self, statuses: Mapping[str, Status], mates: tuple[str, ...]) -> Status:
        is_broken = self.current is not None and self.mesh is None
        has_model = self.is_running or any(statuses[each].is_running for each in mates if each != self._name)
        return Status(
            label=self._network.label,
            is_listed=self._network.is_listed,
            is_running=self.is_running,
            may_start=self.may_start,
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

        return tuple(
            each for each in current.hosts if each == self._name or is_there(self._friends.get(each))
        )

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

        others = (self._friends[each] for each in mates if each != self._name)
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
        return [self._friends.get(each) for each in membership.hosts if each != self._name]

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
            for name, status in self._friends.items()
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
        statuses = [own, *(self._friends[each] for each in hosts[1:])]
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
            for name, status in self._friends.items()
            if status.mates[0] == name and status.precedence < own.precedence and not status.needs_repair
        )
        if self._is_wary and self.is_running and groups:
            # One host whose firewall blocks the mesh must not keep all others out.
            return [random.Random(self._given_up).choice(groups)]
        return groups

    def _that_fit(self, group: Sequence[str], hosts: Sequence[str]) -> Sequence[str]:
        """Returns `group` if all its hosts and `hosts` hear each other, and otherwise nothing."""
        friends = self._friends
        fits = all(
            name in friends
            and name not in hosts
            and all(each in friends[name].hears and name in friends[each].hears for each in hosts[1:])
            for name in group
        )
        return group if fits else ()

    def _is_time_to_start(self, statuses: Sequence[Status]) -> bool:
        """A job starts only with most of the listed hosts, so that a joiner who is cut off cannot start a second."""
        num_present, num_listed = sum(each.is_listed for each in statuses), len(self._network.listed)
        has_rival = any(each.is_running for each in self._friends.values())
        if has_rival or 2 * num_present <= num_listed or not all(each.may_start for each in statuses):
            self._could_start_at = None
            return False
        now = self._network.clock.now()
        self._could_start_at = now if self._could_start_at is None else self._could_start_at
        return num_present >= num_listed or now >= self._could_start_at + _SECONDS_FOR_LATECOMERS

    def obstacle(self) -> str:
        """Returns why this host is in no working membership, with the remedy."""
        network, statuses = self._network, self._network.statuses()
        running = [each for each in statuses.values() if each.is_running]
        if deaf := [each.label for each in statuses.values() if self._name not in each.hears]:
            return f"{deaf[0]} cannot reach this host: allow TCP connections on all ports between them, or use a VPN"
        if running:
            return (
                f"{running[0].label} answers, but not all hosts can connect to each other: allow TCP connections on "
                "all ports between them"
            )
        if network.difference and self._could_start_at is None:
            return network.difference
        if self._could_start_at is not None:
            return "the other listed hosts may still be starting"
        if not self.may_start:
            return "the hosts that have the model are gone: start one of them again"
        missing = set(network.listed) - {network.label, *(each.label for each in statuses.values())}
        return (
            f"there is no answer from {', '.join(sorted(missing)) or 'the other hosts'}, and a job starts only with "
            "more than half of the listed hosts: start the same command there, or correct the list"
        )
