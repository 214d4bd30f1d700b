"""The counts and batches that belong to the shared weights, and the choice between the weights of two histories.

Every host computes the same next ledger from the headers of a round. A batch stays assigned to its host until its step
is committed for every fragment. If that host is lost before, the batch is assigned again.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from pushreduce.algorithms.base.batch_queue import interleave
from pushreduce.communication.interface.peer_messages import MAX_HOSTS, Amount, Count, Label, Name

MAX_BATCHES_OF_HOST = 1 << 20
Bits = Literal[0, 2, 4]
"""The bits per weight in a round's messages, or 0 for those of the given settings."""
Fingerprint = tuple[float, float, float, float, float]


class Header(NamedTuple):
    """A host's first message in a round. It is sent as a list, so the order of its fields is part of the protocol."""

    label: Label
    num_steps: Count = 0
    """The steps in the change that the host sends, including those gained in a group."""
    num_samples: Count = 0
    """The host's samples in that change."""
    committed_samples: Count = 0
    """The samples of the steps that this round commits."""
    committed_batches: Sequence[Count] = ()
    """The batches of those steps."""
    uncommitted_samples: Count = 0
    num_uncommitted_batches: Count = 0
    num_batches: Annotated[int, Meta(ge=0, le=MAX_BATCHES_OF_HOST)] = 0
    """The number of batches that the host wants to hold."""
    released: Sequence[Count] = ()
    """The batches that it gives up, because other hosts can use them sooner."""
    step_seconds: Amount = 0.0
    samples_per_second: Amount = 0.0
    blocked_share: Amount = 0.0
    fingerprint: Fingerprint = (0.0, 0.0, 0.0, 0.0, 0.0)
    """A summary of the host's shared weights, which shows whether they have drifted."""
    change_size: Amount = 0.0
    """The size of the host's last change, also if it sends none (`screening.py`)."""
    learning_rate: Amount = 0.0
    usual: tuple[Amount, Amount] = (0.0, 0.0)
    """The largest size of the recent changes, and the largest ratio of a size to its learning rate."""
    joining: Mapping[Name, Label] = {}
    """The hosts that fetch the model from this one."""
    round_seconds: Amount = 0.0
    """How long rounds must last, so that hosts outside the membership can catch up."""
    near: Annotated[Sequence[Count], Meta(max_length=MAX_HOSTS)] = ()
    """The ranks with which the host could average far more often (`grouping.py`)."""
    is_grouped: bool = False
    """Whether its change contains rounds of a group."""
    is_relayed: bool = False
    """Whether the host reaches some of the others only through a third."""
    postpones: bool = False
    """Whether the round must not take place, because other such hosts may soon be back with the same model."""
    is_paused: bool = False
    """Whether the host's training has stood still for so long that it gives up its batches."""
    is_done: bool = False
    """Whether the host's last step of the run has been committed."""
    is_switching: bool = False
    """Whether the host is connected to the next membership."""
    was_suspended: bool = False
    """Whether the host has been suspended since it last was in a majority. The others may have gone on without it."""
    has_timed_out: bool = False
    """Whether the host has been in a minority for as long as an outage may last."""
    link_times: tuple[Amount, Amount, Annotated[int, Meta(ge=1)]] | None = None
    """The seconds of a message, the seconds of a barrier, and the message's bytes (`link_timer.py`)."""
    bits: Bits = 0
    """The format in which the host wants to send."""

    @property
    def is_training(self) -> bool:
        return not (self.is_paused or self.is_done)


class Version(NamedTuple):
    """The identity of the shared weights after a round, with the counts by which `elect` ranks them."""

    tag: Label
    """The token of the round's membership and the round's number, or a hash of weights that no round has changed."""
    samples: Count = 0
    quorum: Count = 0
    """The number of hosts that held the model when they last were a majority. It is 0 before the first round."""
    secured_samples: Count = 0
    """The samples that a majority is known to have had."""
    origin: Label = ""
    """The token of the membership in which the job last started from new hosts or checkpoints."""

    def is_secure_with(self, holders: Sequence[Header]) -> bool:
        """Returns whether no other hosts can have continued this version as a majority."""
        return len(holders) >= self.quorum or self.has_majority(
            sum(not header.was_suspended for header in holders)
        )

    def has_majority(self, num_holders: float) -> bool:
        return 2 * num_holders > self.quorum > 0


class Ledger(NamedTuple):
    """The record of the samples that the shared weights contain, and of the batches that each host is assigned."""

    version: Version
    round: Count = 0
    next_batch: Count = 0
    assigned: Mapping[Label, Sequence[Count]] = {}
    """The batches of each host, by its name. Those under "" wait for a host."""
    labels: Sequence[Label] = ()
    """The labels of all hosts that have been members. Results call a host by its index here."""
    samples_by_host: Sequence[Count] = ()
    outer_floor: Amount = 0.0
    """The floor with which the run began. Under `streaming`, hosts that join later use it too."""
    samples_by_name: Mapping[Name, Count] = {}
    """The committed samples of each start of a host."""
    is_scaled: bool = False
    """Whether the run began with the scaled outer step. Under `streaming`, all its hosts follow this."""

    @property
    def is_consistent(self) -> bool:
        return len(self.labels) == len(self.samples_by_host)

    @classmethod
    def from_list(cls, values: Sequence[object]) -> Ledger:
        """Returns the ledger that has been sent or saved as nested lists."""
        version, *others = values
        return cls(Version(*version), *others)  # type: ignore[misc, arg-type]

    def after(self, token: str, headers: Mapping[str, Header]) -> Ledger:
        """Returns the ledger after a round, given the token of its membership and the headers by name."""
        before = self.version
        tag = f"{token} {self.round}"
        version = before._replace(
            tag=tag, samples=before.samples + sum(header.committed_samples for header in headers.values())
        )
        if before.is_secure_with(list(headers.values())) or any(
            header.has_timed_out for header in headers.values()
        ):
            version = version._replace(quorum=len(headers), secured_samples=before.samples)
        label_of = labels_in(headers)
        new = Counter(label_of.values()) - Counter(self.labels)
        labels = [*self.labels, *new.elements()]
        by_host = [*self.samples_by_host, *[0] * new.total()]
        by_name = dict(self.samples_by_name)
        indices = indices_in(labels, label_of)
        for name, header in headers.items():
            by_host[indices[name]] += header.committed_samples
            by_name[name] = by_name.get(name, 0) + header.committed_samples
        present = {name: header for name, header in headers.items() if header.is_training}
        return Ledger(
            version,
            self.round + 1,
            *self._assign(present),
            labels,
            by_host,
            self.outer_floor,
            by_name,
            self.is_scaled,
        )

    def _assign(self, headers: Mapping[str, Header]) -> tuple[int, dict[str, list[int]]]:
        assigned = {name: list(self.assigned.get(name, ())) for name in headers}
        free = [batch for name, batches in self.assigned.items() if name not in headers for batch in batches]
        for name, header in headers.items():
            if released := set(header.released).intersection(assigned[name]):
                assigned[name] = [batch for batch in assigned[name] if batch not in released]
                free += released
        free.sort()
        targets = {name: header.num_batches for name, header in headers.items()}

        def assign(numbers: Iterable[int], counts: Mapping[str, int]) -> int:
            new = interleave(numbers, {name: range(count) for name, count in counts.items()})
            for name, batches in new.items():
                assigned[name] += batches
            return sum(map(len, new.values()))

        if free:  # The batches of a lost host come before any newer ones that the others hold.
            room = {
                name: count - sum(batch < free[0] for batch in assigned[name])
                for name, count in targets.items()
            }
            free = free[assign(free, room) :]
        wanted = {} if free else {name: count - len(assigned[name]) for name, count in targets.items()}
        next_batch = self.next_batch + assign(itertools.count(self.next_batch), wanted)
        for name, header in headers.items():
            if committed := set(header.committed_batches):
                assigned[name] = [batch for batch in assigned[name] if batch not in committed]
        return next_batch, assigned | {"": free}

    def others_hold_any(self, name: str, before: int) -> bool:
        """Returns whether a batch below `before` is uncommitted, and is assigned to another host or waits for one."""
        others = (batches for holder, batches in self.assigned.items() if holder != name)
        return any(min(batches, default=before) < before for batches in others)

    def includes(self, other: Ledger) -> bool:
        """Returns whether these weights have all the samples of `other`, as they do if they descend from it."""
        return all(
            self.samples_by_name.get(name, 0) >= count for name, count in other.samples_by_name.items()
        )

    def samples_of(self, label: str) -> int:
        return sum(
            samples
            for host_label, samples in zip(self.labels, self.samples_by_host, strict=True)
            if host_label == label
        )

    def num_uncommitted(self, before: int) -> int:
        """Returns the number of batches below `before` that the weights do not contain yet."""
        assigned = sum(batch < before for batches in self.assigned.values() for batch in batches)
        return assigned + max(before - self.next_batch, 0)


def labels_in(headers: Mapping[str, Header]) -> dict[str, str]:
    """Returns the labels of the members and of the hosts that are joining, by name."""
    joining = {name: label for header in headers.values() for name, label in header.joining.items()}
    return joining | {name: header.label for name, header in headers.items()}


def indices_in(labels: Sequence[str], label_of: Mapping[str, str]) -> dict[str, int]:
    """Returns the hosts' indices in a ledger, by name. Hosts that are not listed may share a label."""
    indices: dict[str, list[int]] = {}
    for index, label in reversed(list(enumerate(labels))):
        indices.setdefault(label, []).append(index)
    return {name: indices[label_of[name]].pop() for name in sorted(label_of)}


class Claim(NamedTuple):
    """A host's candidate for the version from which a new membership continues."""

    version: Version
    pending: Version | None
    """The result of a round whose messages the host has, without knowing whether all others have them."""
    is_running: bool
    """Whether the version is that of a running job, and not of a new host or a checkpoint."""
    was_suspended: bool
    own_samples: Count = 0
    """The samples in its version that are its own."""


def elect(claims: Mapping[int, Claim]) -> tuple[Version, list[int]]:
    """Returns the version from which a membership continues, and the ranks of the hosts that have it.

    A host commits a round only once it knows that all members have its messages. So if a lost host may have committed
    a round, it is pending on all the others, and they commit it too.

    Different histories are never mixed, and the one with the most samples wins. The exception is a partition of hosts
    that have kept running. The side that has kept a majority wins then, even if a fast host has added more samples to
    the other, so that one host's bad link cannot make all others start again. Suspended hosts do not count,
    and half of the hosts are enough if they have trained on most of the samples.
    """
    committed = {claim.version.tag for claim in claims.values()}
    pending_by_tag: dict[str, set[str | None]] = {}
    for claim in claims.values():
        pending_by_tag.setdefault(claim.version.tag, set()).add(claim.pending and claim.pending.tag)
    versions: dict[str, Version] = {}
    holders: dict[str, list[int]] = {}
    for rank, (version, pending, is_running, *_) in claims.items():
        if pending is not None and (pending.tag in committed or len(pending_by_tag[version.tag]) == 1):
            version = pending
        holders.setdefault(version.tag, []).append(rank)
        if is_running or version.tag not in versions:  # A checkpoint may have an earlier origin.
            versions[version.tag] = version

    def has_majority(version: Version) -> bool:
        voters = [
            claim
            for claim in map(claims.__getitem__, holders[version.tag])
            if claim.is_running and not claim.was_suspended
        ]
        has_done_most = 2 * sum(voter.own_samples for voter in voters) > version.samples
        return version.has_majority(len(voters) + has_done_most / 4)

    def is_outvoted(version: Version) -> bool:
        rivals = (
            other for other in versions.values() if other.origin == version.origin and has_majority(other)
        )
        is_running = any(claims[holder].is_running for holder in holders[version.tag])
        return (
            is_running
            and not has_majority(version)
            and any(version.secured_samples <= rival.samples for rival in rivals)
        )

    eligible = (version for version in versions.values() if not is_outvoted(version))
    best = max(
        eligible, key=lambda version: (version.samples, bool(version.origin), len(holders[version.tag]))
    )
    return best, holders[best.tag]
