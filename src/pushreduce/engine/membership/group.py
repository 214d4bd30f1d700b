"""The rounds that a group of hosts takes by itself, with the rule of the membership's rounds (`nearby.py`).

They change only each host's own weights x, and the membership's rounds carry the result to the shared model. So they
need no ledger, and no step is lost if one of them breaks off. Each host has a y and a u of its own for them. Whenever
the membership has moved a fragment of x, the host's next offer of that fragment becomes its y, and is not sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

import torch

from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD, gain_of
from pushreduce.engine.membership import screening
from pushreduce.engine.membership.handover import Contribution, Handover
from pushreduce.engine.membership.ledger import Row
from pushreduce.engine.membership.members import Members, MembershipLostError

_MAX_GAINED_STEPS = 1 << 20
"""Another host's count must not make this host's rows invalid."""


class HugeChangeError(Exception):
    """One host's change must not reach the others. All hosts of the group raise it."""


class Group:
    """One host's side. Training calls `count_step` and `exchange`, and the background thread `take_round`.

    Args:
        interval: the least number of steps between two offers.
    """

    def __init__(
        self,
        members: Members,
        rule: StreamingLocalSGD,
        handover: Handover,
        interval: int,
        record: Callable[..., None],
    ) -> None:
        self.members, self._rule, self._handover = members, rule, handover
        self._interval, self._record = interval, partial(record, group=members.membership.token)
        self.generation = handover.generation
        self.offer: Contribution | None = None
        self.rows: Mapping[str, Row] = {}
        """These two are like those of the `Handover`, and have its lock."""
        self.num_parts = len(rule.fragments)
        self._parts, self._sizes = rule.fragments, screening.ChangeSizes(rule.staging.device)
        for each in self._parts:
            each.floor.previous = torch.empty(0, device="cpu")
        self.round = self._next_part = self._num_steps = 0
        self._samples, self._rates = [0] * len(self._parts), [0.0] * len(self._parts)
        self._moved = set(range(len(self._parts)))
        self._gained_steps: dict[int, int] = {}
        self._is_in_round = False

    @property
    def part(self) -> int:
        """The fragment of the next round."""
        return self.round % len(self._parts)

    def count_step(self, num_samples: int, rate: float) -> None:
        self._record("group step", num_samples=num_samples)
        self._rule.count_step()
        self._num_steps += 1
        self._samples = [each + num_samples for each in self._samples]
        self._rates = [max(each, rate) for each in self._rates]

    def exchange(self, moved: Iterable[int], check: Callable[..., None]) -> dict[int, int]:
        """Follows the group's rounds, and makes the next offer.

        Args:
            moved: the fragments of x that the membership's rounds have just changed.
            check: takes an offer, and raises FloatingPointError if it is not finite.

        Returns:
            For each fragment that has changed, how many more steps than its own it now stands for.
        """
        self._moved.update(moved)
        for part in self._rule.follow():
            self._record("group follow", part=self._parts.index(part))
        gained, self._gained_steps = self._gained_steps, {}
        if self.offer is None and self._num_steps >= self._interval:
            index, self._next_part = self._next_part, (self._next_part + 1) % len(self._parts)
            part, offer = self._parts[index], self._rule.offer(self._parts[index])
            counts = {
                "num_steps": offer.num_steps,
                "num_samples": self._samples[index],
                "learning_rate": self._rates[index],
            }
            self._num_steps, self._samples[index], self._rates[index] = 0, 0, 0.0
            self.offer = Contribution(
                index, offer, {} if index in self._moved else counts, partial(check, offer)
            )
            self._moved.discard(index)
            self._record("group offer", part=index, first=part.elements.start, end=part.elements.stop)
        return gained

    def take_round(self, offered: Contribution | None) -> None:
        """Raises MembershipLostError if a host has left the group, or HugeChangeError."""
        rule, members, index, lock = self._rule, self.members, self.part, self._handover.lock
        part, offer = self._parts[index], offered.offer if offered and offered.counts else None
        if offered is not None:
            offered.check()
        if offer is not None:
            self._sizes.measure(offer, rule.outer.weights[part.elements])
        own = Row("", step_seconds=self._handover.own.step_seconds, **(offered.counts if offered else {}))
        self._is_in_round = True
        rows = members.allgather(self._sizes.completed(own, is_alone=False), Row)
        if any(row.is_switching for row in rows):
            raise MembershipLostError
        if screening.find_huge(rows):
            raise HugeChangeError
        self._record("group send", round=self.round, has_offer=offer is not None)
        samples, members.means, sent = [row.num_samples for row in rows], [], None
        if (gain := gain_of(samples, [row.num_steps for row in rows], max(samples))).factor:
            sent = rule.send(members, "change of a group", part, offer, own.num_samples / max(samples))
            with rule.staging.aside():
                sent.handle.wait()
        self._is_in_round = False
        with lock:
            if sent is not None and offer is not None:
                rule.apply(sent, gain)
                self._gained_steps[index] = min(gain.num_steps - offer.num_steps, _MAX_GAINED_STEPS)
                self._record("group round", round=self.round, part=index)
            else:  # The membership's rounds will bring this host the others' steps.
                rule.pass_over(part, sent, takes_offer=offered is not None)
            self.offer = None if offered else self.offer
        rule.staging.wait()
        rule.late_reads.read_all()
        self._sizes.count(rows, own, is_left_out=False)
        self.round, self.rows = self.round + 1, dict(zip(members.membership.hosts, rows, strict=True))

    def say_goodbye(self) -> None:
        """The others may be waiting for a row. Whatever has ended this host's round early also ends theirs."""
        if not self._is_in_round:
            self.members.post(Row("", is_switching=True))
