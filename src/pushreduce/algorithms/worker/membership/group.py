"""The rounds that a group of hosts takes by itself, with the rule of the membership's rounds (`grouping.py`).

They change only each host's own weights x, and the membership's rounds carry the result to the shared model. So they
need no ledger, and no step is lost if one of them breaks off. Each host has a y and a u of its own for them. Whenever
the membership has moved a fragment of x, the host's next offer of that fragment becomes its y, and is not sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

import torch

from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD, gain_of
from pushreduce.algorithms.worker.membership import screening
from pushreduce.algorithms.worker.membership.channel import Channel, Contribution
from pushreduce.algorithms.worker.membership.ledger import Header
from pushreduce.algorithms.worker.membership.members import Members, MembershipLostError

_MAX_GAINED_STEPS = 1 << 20
"""A limit that keeps another host's count from making this host's headers invalid."""


class HugeChangeError(Exception):
    """The error for a change that must not reach the other hosts. All hosts of the group raise it."""


class Group:
    """One host's state in a group. Training calls `count_step` and `exchange`, and the background thread the rest.

    Args:
        interval: the least number of steps between two offers.
    """

    def __init__(
        self,
        members: Members,
        rule: StreamingLocalSGD,
        channel: Channel,
        interval: int,
        record: Callable[..., None],
    ) -> None:
        self.members = members
        self._rule = rule
        self._channel = channel
        self._interval = interval
        self._record = partial(record, group=members.membership.token)
        self.generation = channel.generation
        self.contribution: Contribution | None = None
        """The contribution to the group's next round. The channel's lock guards it."""
        self.headers: Mapping[str, Header] = {}
        """The headers of the group's last round, by the hosts' names."""
        self.num_fragments = len(rule.fragments)
        self._fragments = rule.fragments
        self._sizes = screening.ChangeSizes(rule.staging.device)
        for fragment in self._fragments:
            fragment.floor.previous = torch.empty(0, device="cpu")
        self.round = 0
        self._next_index = 0
        self._num_steps = 0
        self._samples = [0] * len(self._fragments)
        self._rates = [0.0] * len(self._fragments)
        self._moved = set(range(len(self._fragments)))
        self._gained_steps: dict[int, int] = {}
        self._is_in_round = False

    @property
    def fragment_index(self) -> int:
        """The fragment of the next round."""
        return self.round % len(self._fragments)

    def count_step(self, num_samples: int, rate: float) -> None:
        self._record("group step", num_samples=num_samples)
        self._rule.count_step()
        self._num_steps += 1
        self._samples = [samples + num_samples for samples in self._samples]
        self._rates = [max(highest, rate) for highest in self._rates]

    def exchange(self, moved: Iterable[int], check: Callable[..., None]) -> dict[int, int]:
        """Follows the group's rounds, and makes the next offer.

        Args:
            moved: the fragments of x that the membership's rounds have just changed.
            check: takes an offer, and raises FloatingPointError if it is not finite.

        Returns:
            For each fragment that has changed, how many more steps than its own it now stands for.
        """
        self._moved.update(moved)
        for fragment in self._rule.follow():
            self._record("group follow", part=self._fragments.index(fragment))
        gained = self._gained_steps
        self._gained_steps = {}
        if self.contribution is None and self._num_steps >= self._interval:
            index = self._next_index
            self._next_index = (self._next_index + 1) % len(self._fragments)
            fragment = self._fragments[index]
            offer = self._rule.offer(fragment)
            counts = {
                "num_steps": offer.num_steps,
                "num_samples": self._samples[index],
                "learning_rate": self._rates[index],
            }
            self._num_steps = 0
            self._samples[index] = 0
            self._rates[index] = 0.0
            self.contribution = Contribution(
                index, offer, {} if index in self._moved else counts, partial(check, offer)
            )
            self._moved.discard(index)
            self._record("group offer", part=index, first=fragment.elements.start, end=fragment.elements.stop)
        return gained

    def take_round(self, contribution: Contribution | None) -> None:
        """Raises MembershipLostError if a host has left the group, or HugeChangeError."""
        rule = self._rule
        members = self.members
        index = self.fragment_index
        lock = self._channel.lock
        fragment = self._fragments[index]
        offer = contribution.offer if contribution and contribution.counts else None
        if contribution is not None:
            contribution.check()
        if offer is not None:
            self._sizes.measure(offer, rule.outer.weights[fragment.elements])
        own = Header(
            "", step_seconds=self._channel.own.step_seconds, **(contribution.counts if contribution else {})
        )
        self._is_in_round = True
        headers = members.allgather(self._sizes.fill_in(own, is_alone=False), Header)
        if any(header.is_switching for header in headers):
            raise MembershipLostError
        if screening.find_huge(headers):
            raise HugeChangeError
        self._record("group send", round=self.round, has_offer=offer is not None)
        samples = [header.num_samples for header in headers]
        members.means = []
        sent = None
        if (gain := gain_of(samples, [header.num_steps for header in headers], max(samples))).factor:
            sent = rule.send(members, "change of a group", fragment, offer, own.num_samples / max(samples))
            with rule.staging.aside():
                sent.handle.wait()
        self._is_in_round = False
        with lock:
            if sent is not None and offer is not None:
                rule.apply(sent, gain)
                self._gained_steps[index] = min(gain.num_steps - offer.num_steps, _MAX_GAINED_STEPS)
                self._record("group round", round=self.round, part=index)
            else:  # The membership's rounds will bring this host the others' steps.
                rule.pass_over(fragment, sent, takes_offer=contribution is not None)
            self.contribution = None if contribution else self.contribution
        rule.staging.wait()
        rule.late_reads.read_all()
        self._sizes.count(headers, own, is_rejected=False)
        self.round += 1
        self.headers = dict(zip(members.membership.hosts, headers, strict=True))

    def leave(self) -> None:
        """Tells the hosts that wait for a header. Within a round, whatever has ended it here also ends it there."""
        if not self._is_in_round:
            self.members.post(Header("", is_switching=True))
