"""The counts and batches that belong to the shared weights, and the choice between the weights of two histories.

Every host computes the same next ledger from the rows of a round. A batch stays with the host that it was dealt to
until every fragment of the shared weights contains its step. If that host is lost before, the batch is dealt again.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from pushreduce.algorithms.base.batch_queue import deal
from pushreduce.communication.interface.peer_messages import MAX_HOSTS, Amount, Count, Label, Name

MAX_BATCHES_OF_HOST = 1 << 20
Bits = Literal[0, 2, 4]
"""0 stands for the given settings."""
Fingerprint = tuple[float, float, float, float, float]


class Row(NamedTuple):
    """What a host tells the others at the start of a round."""

    label: Label
    num_steps: Count = 0
    num_samples: Count = 0
    """These two describe the change that the host sends in this round. The steps include those gained in a group."""
    settled_samples: Count = 0
    settled_batches: Sequence[Count] = ()
    """These two describe the steps whose last fragment is sent in this round."""
    unsettled_samples: Count = 0
    num_unsettled_batches: Count = 0
    num_batches: Annotated[int, Meta(ge=0, le=MAX_BATCHES_OF_HOST)] = 0
    """The number of batches that the host wants to hold."""
    returned: Sequence[Count] = ()
    """The batches that it gives up, because other hosts can use them sooner."""
    step_seconds: Amount = 0.0
    samples_per_second: Amount = 0.0
    blocked_share: Amount = 0.0
    fingerprint: Fingerprint = (0.0, 0.0, 0.0, 0.0, 0.0)
    change_size: Amount = 0.0
    learning_rate: Amount = 0.0
    usual: tuple[Amount, Amount] = (0.0, 0.0)
    """These four belong to `screening.py`. The size is that of the host's last change, also if it sends none."""
    joining: Mapping[Name, Label] = {}
    """The hosts that fetch the model from this one."""
    round_seconds: Amount = 0.0
    """How long rounds must last, so that hosts outside the membership can catch up."""
    near: Annotated[Sequence[Count], Meta(max_length=MAX_HOSTS)] = ()
    """The ranks with which the host could average far more often (`nearby.py`)."""
    is_grouped: bool = False
    """Whether its change contains rounds of a group."""
    is_relayed: bool = False
    """Whether the host reaches some of the others only through a third."""
    puts_off: bool = False
    """Whether the round must not take place, because other such hosts may soon be back with the same model."""
    is_absent: bool = False
    """Whether the host's training has stood still for so long that it gives up its batches."""
    is_done: bool = False
    is_switching: bool = False
    """Whether the host is connected to the next membership."""
    has_slept: bool = False
    """Whether the host has been suspended since it last was in a majority. The others may have gone on without it."""
    has_waited: bool = False
    """Whether the host has been in a minority for as long as an outage may last."""
    link_times: tuple[Amount, Amount, Annotated[int, Meta(ge=1)]] | None = None
    bits: Bits = 0
    """These two belong to `link_timer.py`."""


class Version(NamedTuple):
    """Identifies the shared weights after a round, and says how much they are worth."""

    tag: Label
    """The token of the round's membership and the round's number, or a hash of weights that no round has changed."""
    samples: Count = 0
    quorum: Count = 0
    """The number of hosts that held the model when they last were a majority. It is 0 before the first round."""
    secured_samples: Count = 0
    """The samples that a majority is known to have had."""
    origin: Label = ""
    """The token of the membership in which the job last started from new hosts or checkpoints."""

    def is_secure_with(self, holders: Sequence[Row]) -> bool:
        """Returns whether no other hosts can have continued this version as a majority."""
        return len(holders) >= self.quorum or self.has_majority(sum(not row.has_slept for row in holders))

    def has_majority(self, num_holders: float) -> bool:
        return 2 * num_holders > self.quorum > 0


class Ledger(NamedTuple):
    version: Version
    round: Count = 0
    next_batch: Count = 0
    held: Mapping[Label, Sequence[Count]] = {}
    """The batches of each host, by its name. Those under "" wait for a host."""
    labels: Sequence[Label] = ()
    """The labels of all hosts that have been members. Results call a host by its index here."""
    samples_by_host: Sequence[Count] = ()
    outer_floor: Amount = 0.0
    """Under `auto`, a run keeps the floor with which it began, also on hosts that join later."""
    samples_by_name: Mapping[Name, Count] = {}
    """It tells each start of a host how many of its samples the weights contain."""

    @property
    def is_consistent(self) -> bool:
        return len(self.labels) == len(self.samples_by_host)

    @classmethod
    def from_list(cls, values: Sequence[object]) -> Ledger:
        """Returns the ledger that has been sent or saved as nested lists."""
        version, *others = values
        return cls(Version(*version), *others)  # type: ignore[misc, arg-type]

    def after(self, token: str, rows: Mapping[str, Row]) -> Ledger:
        """Returns the ledger after a round, given the token of its membership and the rows by name."""
        before, tag = self.version, f"{token} {self.round}"
        version = before._replace(
            tag=tag, samples=before.samples + sum(row.settled_samples for row in rows.values())
        )
        if before.is_secure_with(list(rows.values())) or any(row.has_waited for row in rows.values()):
            version = version._replace(quorum=len(rows), secured_samples=before.samples)
        label_of = labels_in(rows)
        new = Counter(label_of.values()) - Counter(self.labels)
        labels, by_host = [*self.labels, *new.elements()], [*self.samples_by_host, *[0] * new.total()]
        by_name, indices = dict(self.samples_by_name), indices_in(labels, label_of)
        for name, row in rows.items():
            by_host[indices[name]] += row.settled_samples
            by_name[name] = by_name.get(name, 0) + row.settled_samples
        present = {name: row for name, row in rows.items() if not (row.is_absent or row.is_done)}
        return Ledger(
            version, self.round + 1, *self._deal(present), labels, by_host, self.outer_floor, by_name
        )

    def _deal(self, rows: Mapping[str, Row]) -> tuple[int, dict[str, list[int]]]:
        held = {name: list(self.held.get(name, ())) for name in rows}
        free = [each for name, batches in self.held.items() if name not in rows for each in batches]
        for name, row in rows.items():
            if returned := set(row.returned).intersection(held[name]):
                held[name] = [each for each in held[name] if each not in returned]
                free += returned
        free.sort()
        takers = {name: row.num_batches for name, row in rows.items()}

        def hand_out(numbers: Iterable[int], counts: Mapping[str, int]) -> int:
            dealt = deal(numbers, {name: range(count) for name, count in counts.items()})
            for name, batches in dealt.items():
                held[name] += batches
            return sum(map(len, dealt.values()))

        if free:  # The batches of a lost host come before any newer ones that the others hold.
            room = {
                name: count - sum(each < free[0] for each in held[name]) for name, count in takers.items()
            }
            free = free[hand_out(free, room) :]
        wanted = {} if free else {name: count - len(held[name]) for name, count in takers.items()}
        next_batch = self.next_batch + hand_out(itertools.count(self.next_batch), wanted)
        for name, row in rows.items():
            if settled := set(row.settled_batches):
                held[name] = [each for each in held[name] if each not in settled]
        return next_batch, held | {"": free}

    def others_hold_any(self, name: str, before: int) -> bool:
        """Returns whether a batch below `before` has been dealt to another host than `name`, and is still open."""
        others = (batches for holder, batches in self.held.items() if holder != name)
        return any(min(batches, default=before) < before for batches in others)

    def samples_of(self, label: str) -> int:
        return sum(
            samples for each, samples in zip(self.labels, self.samples_by_host, strict=True) if each == label
        )

    def num_open(self, before: int) -> int:
        """Returns the number of batches below `before` that the weights do not contain yet."""
        held = sum(each < before for batches in self.held.values() for each in batches)
        return held + max(before - self.next_batch, 0)


def labels_in(rows: Mapping[str, Row]) -> dict[str, str]:
    """Returns the labels of the members and of the hosts that are joining, by name."""
    joining = {name: label for row in rows.values() for name, label in row.joining.items()}
    return joining | {name: row.label for name, row in rows.items()}


def indices_in(labels: Sequence[str], label_of: Mapping[str, str]) -> dict[str, int]:
    """Returns the hosts' indices in a ledger, by name. Hosts that are not listed may share a label."""
    indices: dict[str, list[int]] = {}
    for index, label in reversed(list(enumerate(labels))):
        indices.setdefault(label, []).append(index)
    return {name: indices[label_of[name]].pop() for name in sorted(label_of)}


class Claim(NamedTuple):
    """What a host brings into a new membership."""

    version: Version
    pending: Version | None
    """The result of a round whose messages the host has, without knowing whether all others have them."""
    is_running: bool
    """It is False if the version is that of a new host or of a checkpoint."""
    has_slept: bool
    own_samples: Count = 0
    """The samples in its version that are its own."""


def elect(claims: Mapping[int, Claim]) -> tuple[Version, list[int]]:
    """Returns the version from which a membership continues, and the ranks of the hosts that have it.

    A host applies a round only once it knows that all members have its messages. So if a lost host may have applied a
    round, it is pending on all the others, and they apply it too.

    Different histories are never mixed, and the one with the most samples wins. The exception is a partition of hosts
    that have kept running. The side that has kept a majority wins then, even if a fast host has added more samples to
    the other, so that one host's bad link cannot make all others start again. Hosts that have slept do not count,
    and half of the hosts are enough if they have trained on most of the samples.
    """
    applied = {claim.version.tag for claim in claims.values()}
    pending_by_tag: dict[str, set[str | None]] = {}
    for claim in claims.values():
        pending_by_tag.setdefault(claim.version.tag, set()).add(claim.pending and claim.pending.tag)
    versions: dict[str, Version] = {}
    holders: dict[str, list[int]] = {}
    for rank, (version, pending, is_running, *_) in claims.items():
        if pending is not None and (pending.tag in applied or len(pending_by_tag[version.tag]) == 1):
            version = pending
        holders.setdefault(version.tag, []).append(rank)
        if is_running or version.tag not in versions:  # A checkpoint may have an earlier origin.
            versions[version.tag] = version

    def has_majority(version: Version) -> bool:
        voters = [
            each
            for each in map(claims.__getitem__, holders[version.tag])
            if each.is_running and not each.has_slept
        ]
        has_done_most = 2 * sum(each.own_samples for each in voters) > version.samples
        return version.has_majority(len(voters) + has_done_most / 4)

    def is_outvoted(version: Version) -> bool:
        rivals = (each for each in versions.values() if each.origin == version.origin and has_majority(each))
        is_running = any(claims[each].is_running for each in holders[version.tag])
        return (
            is_running
            and not has_majority(version)
            and any(version.secured_samples <= each.samples for each in rivals)
        )

    eligible = (each for each in versions.values() if not is_outvoted(each))
    best = max(eligible, key=lambda each: (each.samples, bool(each.origin), len(holders[each.tag])))
    return best, holders[best.tag]
