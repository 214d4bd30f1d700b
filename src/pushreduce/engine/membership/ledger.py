"""The counts and batches that belong to the shared weights, and the choice between the weights of two histories.

Every host computes the same next ledger from the rows of a round. A batch stays with the host that it was dealt to
until every fragment of the shared weights contains its step. If that host is lost before, the batch is dealt again.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from pushreduce.algorithms.base.batch_queue import deal


class Row(NamedTuple):
    """What a host tells the others at the start of a round."""

    label: str
    num_fetched: int | None = None
    """The number of weights that a joiner has received. It is None for a host that holds the model."""
    piece_bytes: int = 0
    """How much of the model a joiner asks for in this round."""
    num_steps: int = 0
    num_samples: int = 0
    """These two describe the change that the host sends in this round."""
    settled_samples: int = 0
    settled_batches: Sequence[int] = ()
    """These two describe the steps whose last fragment is sent in this round."""
    unsettled_samples: int = 0
    num_batches: int = 0
    """The number of batches that the host wants to hold."""
    step_seconds: float = 0.0
    samples_per_second: float = 0.0
    blocked_share: float = 0.0
    fingerprint: Sequence[float] = ()
    is_absent: bool = False
    """Whether the host's training has stood still for so long that it gives up its batches."""
    is_done: bool = False
    is_switching: bool = False
    """Whether the host is connected to the next membership."""
    has_slept: bool = False
    """Whether the host has been suspended since it last was in a majority. The others may have gone on without it."""
    has_waited: bool = False
    """Whether the host has been in a minority for as long as an outage may last."""
    link_times: Sequence[float] = ()
    bits: int = 0
    """These two belong to `link_timer.py`."""


class Version(NamedTuple):
    """Identifies the shared weights after a round, and says how much they are worth."""

    tag: str
    """The token of the round's membership and the round's number, or a hash of weights that no round has changed."""
    samples: int = 0
    quorum: int = 0
    """The number of hosts that held the model when they last were a majority. It is 0 before the first round."""
    secured_samples: int = 0
    """The samples that a majority is known to have had."""
    origin: str = ""
    """The tag of the first round, which all versions of one run have in common."""

    def is_secure_with(self, holders: Sequence[Row]) -> bool:
        """Returns whether no other hosts can have continued this version as a majority."""
        return len(holders) >= self.quorum or self.has_majority(sum(not row.has_slept for row in holders))

    def has_majority(self, num_holders: int) -> bool:
        return 2 * num_holders > self.quorum > 0


class Ledger(NamedTuple):
    version: Version
    round: int = 0
    next_batch: int = 0
    held: Mapping[str, Sequence[int]] = {}
    """The batches of each host, by its name. Those under "" wait for a host."""
    labels: Sequence[str] = ()
    """The labels of all hosts that have been members. Results call a host by its index here."""
    samples_by_host: Sequence[int] = ()
    outer_floor: float = 0.0
    """Under `auto`, a run keeps the floor with which it began, also on hosts that join later."""

    @classmethod
    def from_list(cls, values: Sequence[object]) -> Ledger:
        """Returns the ledger that has been sent or saved as nested lists."""
        version, *others = values
        return cls(Version(*version), *others)  # type: ignore[misc, arg-type]

    def after(self, token: str, rows: Mapping[str, Row]) -> Ledger:
        """Returns the ledger after a round, given the token of its membership and the rows by name."""
        before, holders = self.version, {name: row for name, row in rows.items() if row.num_fetched is None}
        samples = before.samples + sum(row.settled_samples for row in holders.values())
        tag = f"{token} {self.round}"
        version = before._replace(tag=tag, samples=samples, origin=before.origin or tag)
        has_waited = any(row.has_waited for row in holders.values())
        if before.is_secure_with(list(holders.values())) or has_waited:
            version = version._replace(quorum=len(holders), secured_samples=before.samples)
        new = Counter(row.label for row in rows.values()) - Counter(self.labels)
        labels, by_host = [*self.labels, *new.elements()], [*self.samples_by_host, *[0] * new.total()]
        for index, row in rows_by_index(labels, holders).items():
            by_host[index] += row.settled_samples
        present = {name: row for name, row in holders.items() if not (row.is_absent or row.is_done)}
        return Ledger(version, self.round + 1, *self._deal(present), labels, by_host, self.outer_floor)

    def _deal(self, rows: Mapping[str, Row]) -> tuple[int, dict[str, list[int]]]:
        held = {name: list(self.held.get(name, ())) for name in rows}
        free = sorted(each for name, batches in self.held.items() if name not in rows for each in batches)
        takers = {name: row.num_batches for name, row in rows.items()}

        def hand_out(numbers: Iterable[int], counts: Mapping[str, int]) -> int:
            dealt = deal(numbers, {name: range(count) for name, count in counts.items()})
            for name, batches in dealt.items():
                held[name] += batches
            return sum(map(len, dealt.values()))

        if free:  # The batches of a lost host come before any newer ones that the others hold.
            room = {
                name: count - sum(each < free[-1] for each in held[name]) for name, count in takers.items()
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


def rows_by_index(labels: Sequence[str], rows: Mapping[str, Row]) -> dict[int, Row]:
    """Returns the rows by their hosts' indices in a ledger. Hosts that are not listed may share a label."""
    indices: dict[str, list[int]] = {}
    for index, label in reversed(list(enumerate(labels))):
        indices.setdefault(label, []).append(index)
    return {indices[rows[name].label].pop(): rows[name] for name in sorted(rows)}


class Claim(NamedTuple):
    """What a host brings into a new membership."""

    version: Version
    pending: Version | None
    """The result of a round whose messages the host has, without knowing whether all others have them."""
    is_running: bool
    """It is False if the version is that of a new host or of a checkpoint."""
    has_slept: bool


def elect(claims: Sequence[Claim]) -> tuple[Version, list[int]]:
    """Returns the version from which a membership continues, and the indices of the hosts that have it.

    A host applies a round only once it knows that all members have its messages. So if a lost host may have applied a
    round, it is pending on all the others, and they apply it too.

    Different histories are never mixed. One that has kept a majority wins over one that has not, even if a fast host
    has added more samples to that one since they parted. Otherwise the one with the most samples wins. Checkpoints and
    hosts that have slept do not count towards a majority, and the checkpoint of another run never beats a running one.
    """
    applied = {claim.version.tag for claim in claims}
    pending_by_tag: dict[str, set[Version | None]] = {}
    for claim in claims:
        pending_by_tag.setdefault(claim.version.tag, set()).add(claim.pending)
    holders: dict[Version, list[int]] = {}
    for index, (version, pending, *_) in enumerate(claims):
        if pending is not None and (pending.tag in applied or len(pending_by_tag[version.tag]) == 1):
            version = pending
        holders.setdefault(version, []).append(index)
    origins = {each.origin for each, its in holders.items() if any(claims[index].is_running for index in its)}
    rivals = [each for each in holders if each.origin in origins or not origins]
    votes = [claim.is_running and not claim.has_slept for claim in claims]
    with_majority = [
        each for each in rivals if each.has_majority(sum(votes[index] for index in holders[each]))
    ]
    bar = max((each.samples for each in with_majority), default=-1)
    eligible = [each for each in rivals if each in with_majority or each.secured_samples > bar]
    best = max(eligible, key=lambda each: (each.samples, bool(each.origin), len(holders[each])))
    return best, holders[best]
