"""Finds the hosts whose links to each other are far faster than the rounds, and lets them average among themselves.

Every member needs every round, so the slowest link sets their length. While the members wait for it, each such group
takes rounds of its own (`group.py`). A host with a slow link thus takes part less often than the others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from pushreduce import torch_private
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.worker.membership.channel import Channel, Contribution
from pushreduce.algorithms.worker.membership.group import Group, HugeChangeError
from pushreduce.algorithms.worker.membership.ledger import Header
from pushreduce.algorithms.worker.membership.members import Members, MembershipLostError
from pushreduce.algorithms.worker.membership.recovery.client import Wait
from pushreduce.algorithms.worker.membership.report import Report
from pushreduce.algorithms.worker.membership.roster import Membership, Roster
from pushreduce.communication.interface.host_network import HostNetwork, Mesh

_LONG_SECONDS = 2.0
"""The time for which a link must hold up a round, so that a group is worth its memory."""
_LONG_OFFERS = 8
"""The number of the host's offers for which a link must hold up a round, besides `_LONG_SECONDS`."""
_SHARES_OF_ROUND = 1 / 12, 1 / 3
"""The shares of a round within which a host's message must arrive for it to become near, and to stay near."""


def groups_in(headers: Sequence[Header]) -> list[tuple[int, ...]]:
    """Returns the sets of ranks that are all near each other. All members are one only while they slow the rounds."""
    near = [set(header.near) for header in headers]
    groups = list[list[int]]()
    for rank in (rank for rank, its in enumerate(near) if its):
        fitting = (
            group for group in groups if all(other in near[rank] and rank in near[other] for other in group)
        )
        if (group := next(fitting, None)) is None:
            group = []
            groups.append(group)
        group.append(rank)
    is_slowed = max(header.round_seconds for header in headers) > _LONG_SECONDS
    return [tuple(group) for group in groups if 1 < len(group) < len(headers) + is_slowed]


class Grouping:
    """The background thread's choice of a group for this host, and its connection to that group.

    Args:
        new_rule: returns a further y and u for the host's weights.
        interval: the least number of steps between two offers.
    """

    def __init__(
        self,
        network: HostNetwork,
        roster: Roster,
        channel: Channel,
        new_rule: Callable[[], StreamingLocalSGD],
        *,
        interval: int,
        report: Report,
        wait: Wait,
        count_bytes: Callable[[int], None],
        record: Callable[..., None],
    ) -> None:
        self._network = network
        self._roster = roster
        self._channel = channel
        self._new_rule = new_rule
        self._interval = interval
        self._report = report
        self._wait = wait
        self._count_bytes = count_bytes
        self._record = record
        self.group: Group | None = None
        self._mesh: Mesh | None = None
        self.reset()

    def reset(self) -> None:
        """Leaves the group and forgets all times, at the end of a membership."""
        self.leave()
        self._ranks: tuple[int, ...] = ()
        self._times: deque[tuple[float, Sequence[float]]] = deque(maxlen=2)
        self._num_rounds_to_rest = 0

    def add(self, seconds: float, delays: Sequence[float]) -> None:
        """Notes how long the links have made a round of all, and when each host's first message in it arrived."""
        self._times.append((seconds, delays))

    @property
    def _round_seconds(self) -> float:
        return min(seconds for seconds, _ in self._times) if len(self._times) > 1 else 0.0

    def near_ranks(self, own_rank: int) -> list[int]:
        """Returns the ranks that are near this host, or none if its group has broken up, so that all start anew."""
        own = self._channel.own
        seconds = self._round_seconds
        if self._is_stale or (self._mesh is not None and self._mesh.has_failed):
            self.leave()
        is_ready = self._num_rounds_to_rest <= 0 and (self.group is not None or not self._ranks)
        is_long = seconds > max(_LONG_SECONDS, _LONG_OFFERS * self._interval * own.step_seconds)
        if not (is_ready and is_long and own.step_seconds):
            return []
        delays = map(min, zip(*(group for _, group in self._times), strict=True))
        return [
            rank
            for rank, delay in enumerate(delays)
            if rank != own_rank and delay < seconds * _SHARES_OF_ROUND[rank in self._ranks]
        ]

    def begin_round(self, members: Members, headers: Sequence[Header], round_number: int) -> None:
        """Enters the group that the headers of a round give this host."""
        groups = groups_in(headers)
        whole = members.membership
        self._report.show_groups([[headers[rank].label for rank in seconds] for seconds in groups])
        self._num_rounds_to_rest -= 1
        if (ranks := next((group for group in groups if members.rank in group), ())) == self._ranks:
            return
        self.leave()
        self._ranks = ranks
        if not ranks:
            return
        hosts = tuple(whole.hosts[rank] for rank in ranks)
        own = Membership(whole.number, f"{whole.token} group {round_number} {ranks[0]}", hosts)
        mesh = self._network.connect(own.token, hosts)
        self._mesh = mesh

        def wait(condition: Callable[[], bool]) -> None:
            self._wait(lambda: condition() or mesh.has_failed)
            if not condition():
                raise MembershipLostError

        group_members = Members(own, mesh, self._network.name, self._roster.exclude, wait, self._count_bytes)
        self.group = Group(group_members, self._new_rule(), self._channel, self._interval, self._record)

    @property
    def _is_stale(self) -> bool:
        return self.group is not None and self.group.generation != self._channel.generation

    @property
    def is_connected(self) -> bool:
        return self._mesh is not None and self._mesh.is_connected

    def take_round(self, next_contribution: Callable[[Group], Contribution | None]) -> None:
        assert self.group is not None
        try:
            if not self._is_stale:
                self.group.take_round(next_contribution(self.group))
                return
        except HugeChangeError:  # The rounds of all must first have judged every fragment of that host.
            self._num_rounds_to_rest = self.group.num_fragments + 1
        except MembershipLostError:
            pass  # If it is not only the group's, the caller's next wait raises it too.
        self.leave()

    def leave(self) -> None:
        if self.group is not None and self._mesh is not None:
            self.group.leave()
            self._mesh.close()
            self.group = None
            self._mesh = None
            torch_private.free_cached_pinned_memory()
