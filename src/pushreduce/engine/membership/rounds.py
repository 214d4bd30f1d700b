"""The background thread of a host's first rank, which takes part in every round even while training pauses.

A membership begins with `ledger.elect`. Hosts that lack the elected model fetch it. Round t then has these stages:

1. The hosts gather a `Row` each.
2. Each joiner receives the next piece of the model. It applies the rounds to the pieces that it has, like all others.
3. The hosts send fragment t mod F, as streaming Local SGD does (`algorithms/streaming`).
4. They confirm that they have the mean, and only then apply it.

If the membership breaks, the round leaves no trace, and the change is offered again in the next membership.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any, NamedTuple

import torch

from pushreduce import torch_private
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import Round, StreamingLocalSGD, gain_of
from pushreduce.algorithms.streaming.fragment import Fragment, Gain, Offer
from pushreduce.communication.interface.errors import JoinError
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.engine.membership.ledger import Claim, Ledger, Row, Version, elect
from pushreduce.engine.membership.link_timer import LinkTimer
from pushreduce.engine.membership.members import Members, MembershipLostError
from pushreduce.engine.membership.report import Report
from pushreduce.engine.membership.roster import Roster
from pushreduce.engine.membership.shared_model import SharedModel, have_drifted

_POLL_SECONDS, _IDLE_SECONDS, _LATE_SECONDS = 0.5, 0.05, 0.25
_PIECE_BYTES, _MESSAGES_PER_PIECE = (1 << 19, 1 << 28), 2
"""A joiner's piece is at least as large as two messages, which limits the rounds that a large model needs."""
_RESERVE_ROUNDS, _RESERVE_SHARE = 3, 0.25
"""The hosts' reserve of batches is that of `streaming/own_pace.py`."""
_PATIENCE_SECONDS = 1.0, 30.0
"""The limits of the time for which a silent host stays a member. The others must have work for twice as long."""


class Contribution(NamedTuple):
    """What a host has ready for the next round of one fragment."""

    part: int
    offer: Offer | None
    """It is None if the host has taken no step since it last offered this fragment."""
    counts: Mapping[str, Any]
    """The entries of the row that carries it."""
    check: Callable[[], None]
    """Raises FloatingPointError if the offer is not finite. It waits for a GPU."""


@dataclass
class Handover:
    """What training and the background thread tell each other. They hold `lock` for anything but a single entry."""

    model: SharedModel
    own: Row
    """The entries of the next row that do not belong to an offer."""
    buffers: bytes = b""
    """The model's buffers, which a joiner receives with its last piece."""
    offer: Contribution | None = None
    generation: int = 0
    """When it changes, the host's unsent steps and its batches are void, and training continues from `model`."""
    is_ready: bool = False
    """Whether `model` is that of the job."""
    visited_at: float = 0.0
    is_stepping: bool = False
    """Whether an offer can be expected soon."""
    rows: Mapping[str, Row] = field(default_factory=dict)
    """Those of the last round that was applied."""
    reserve_seconds: tuple[float, float] = (0.0, 0.0)
    """The time for which a host needs batches until more arrive, and the further time in case of an outage."""
    error: BaseException | None = None
    lock: Any = field(default_factory=threading.Lock)


class _Pending(NamedTuple):
    """A round whose messages have all arrived."""

    ledger: Ledger
    rows: dict[str, Row]
    part: int
    offer: Contribution | None
    sent: Round | None
    gain: Gain


class _ClosedError(Exception):
    """Ends the thread."""


class Rounds:
    """Runs the rounds of one host.

    Args:
        outage_seconds: after this time, a minority counts as the job, and a host that does not train is absent.
        record: receives the events that an oracle needs.
    """

    def __init__(
        self,
        network: HostNetwork,
        handover: Handover,
        rule: StreamingLocalSGD,
        settings: LocalSGDSettings,
        *,
        outage_seconds: float,
        record: Callable[..., None],
    ) -> None:
        self._network, self._handover, self._rule, self._settings = network, handover, rule, settings
        self._parts = rule.fragments
        self._clock, self._outage_seconds, self._record = network.clock, outage_seconds, record
        self.roster, self.report = Roster(network), Report()
        self._link, self._waited_seconds = LinkTimer(rule, settings, self.report.lines.append), 0.0
        self.applied = network.new_signal()
        """It is set whenever training may be able to go on."""
        self.is_closing = False
        self.bytes_sent = 0
        self._copy: SharedModel | None = None
        """The job's model while this host fetches it. Its own stays whole until the copy is complete."""
        self._num_fetched = 0
        self._fetched_buffers = b""
        self._piece_bytes = max(_PIECE_BYTES[0], _MESSAGES_PER_PIECE * rule.fragments[0].num_bytes)
        self._pending: _Pending | None = None
        self._num_harmless_suspensions = self._num_told_suspensions = 0
        self._minority_since: float | None = None
        self._round_seconds: deque[float] = deque([0.0], maxlen=5)

    @property
    def _followed(self) -> SharedModel:
        return self._copy or self._handover.model

    @property
    def _has_slept(self) -> bool:
        return self._network.num_suspensions > self._num_harmless_suspensions

    def run(self) -> None:
        try:
            if (device := self._rule.staging.device).type == "cuda":
                torch.cuda.set_device(device)  # A new thread would create a context on GPU 0.
            while True:
                with suppress(MembershipLostError):
                    self._serve(self._enter_membership())
        except _ClosedError:
            return
        except Exception as error:  # Training raises it.
            self._handover.error = error
            self.applied.set()

    def _wait(
        self, condition: Callable[[], bool], seconds: float = math.inf, *, is_member: bool = True
    ) -> bool:
        deadline = self._clock.now() + seconds
        while True:
            self._network.news.clear()
            self.roster.update()
            if self.is_closing and not (is_member and self._is_needed()):
                raise _ClosedError
            if condition():
                return True
            if is_member and self.roster.mesh is None:
                raise MembershipLostError
            if (left := deadline - self._clock.now()) <= 0:
                return False
            self._network.news.wait(min(left, _POLL_SECONDS))

    def _await_others(self, condition: Callable[[], bool]) -> None:
        start = self._clock.now()
        self._wait(condition)
        self._waited_seconds += self._clock.now() - start

    def _is_needed(self) -> bool:
        """Returns whether a joiner would be left without the final model."""
        handover = self._handover
        has_joiner = any(row.num_fetched is not None for row in handover.rows.values())
        return has_joiner and handover.own.is_done and self._copy is None

    def _count_bytes(self, count: int) -> None:
        self.bytes_sent += count

    # -- the start of a membership ---------------------------------------------------------------------------------

    def _enter_membership(self) -> Members:
        roster = self.roster
        self._wait(lambda: roster.can_switch, is_member=False)
        roster.switch()
        assert roster.current is not None
        assert roster.mesh is not None
        members = Members(
            roster.current, self._network.name, roster.mesh, self._await_others, self._count_bytes
        )
        own, pending = self._handover.model.ledger.version, self._pending
        is_own_pending = pending is not None and self._copy is None
        later = pending.ledger.version if pending and is_own_pending else None
        claim = Claim(own, later, roster.is_running, self._has_slept)
        labels, claims = zip(*members.allgather((self._network.label, claim)), strict=True)
        best, holders = elect([Claim(Version(*a), b and Version(*b), *flags) for a, b, *flags in claims])
        if not roster.is_running and own.origin != best.origin and own.samples > best.samples:
            raise JoinError(
                f"this host has loaded a checkpoint with {own.samples:,} samples, but the other hosts are running "
                f"another run with {best.samples:,}: to continue from the checkpoint, stop them and start this host "
                "with them. To join them, start it without the checkpoint"
            )
        if not self._handover.own.is_done:  # At the end of the run, all hosts leave.
            is_minority = best.quorum > 0 and not best.has_majority(len(holders))
            self.report.enter(members.membership, labels, is_minority=is_minority)
        if pending is not None and pending.ledger.version == best:
            self._apply(pending)
        self._pending = None
        if self._handover.model.ledger.version == best:
            self._copy = None
        ledgers = members.allgather(self._handover.model.ledger if members.rank == holders[0] else None)
        if self._followed.ledger.version != best:
            self._begin_fetching(Ledger.from_list(ledgers[holders[0]]))
        elif self._copy is None and not self._handover.is_ready:
            self._restart(self._handover.model)
        return members

    def _begin_fetching(self, ledger: Ledger) -> None:
        handover = self._handover
        if self._copy is None:
            self.report.begin_fetching(has_trained=self.roster.is_running)
        self._copy, self._num_fetched = None, 0  # This frees an earlier copy first.
        self._copy = SharedModel.of(self._rule.new_outer_state(), ledger)
        self.roster.may_start &= ledger.version.samples <= handover.model.ledger.version.samples
        with handover.lock:
            handover.is_ready, handover.offer = False, None
            self._rule.forget_rounds()
            handover.generation += 1

    def _restart(self, model: SharedModel) -> None:
        handover, self.roster.is_running = self._handover, True
        with handover.lock:
            handover.model, handover.is_ready, handover.offer = model, True, None
            self._rule.outer = model
            self._rule.forget_rounds()
            handover.buffers, self._fetched_buffers = self._fetched_buffers or handover.buffers, b""
            handover.generation += 1
            self._record("restart", tag=model.ledger.version.tag)
        self.applied.set()

    # -- a round ---------------------------------------------------------------------------------------------------

    def _serve(self, members: Members) -> None:
        """Takes rounds until all members are connected to the next membership."""
        self._link.begin_membership()
        ledger = self._followed.ledger
        for each in self._parts:  # A new member has not seen the last means.
            each.floor.previous = torch.empty(0, device="cpu") if ledger.version.samples else None
            each.floor.limit = (
                ledger.outer_floor if self._settings.measure_link else self._settings.outer_floor
            )
        while True:
            start, number = self._clock.now(), self._followed.ledger.round
            index = number % len(self._parts)
            part, offer = self._parts[index], self._await_offer(index)
            own_row = self._link.completed(self._own_row(part, offer))
            rows = _without_drifted([Row(*each) for each in members.allgather(own_row)])
            if all(row.is_switching for row in rows):
                self.roster.abandon()  # If the next membership has failed meanwhile, this one is repaired.
                return
            if rows[members.rank].num_fetched is not None and self._copy is None:
                self._begin_fetching(self._handover.model.ledger)
            self._record("send", token=members.membership.token, round=number, has_offer=offer is not None)
            self._pass_pieces(members, rows)
            self._link.follow(rows)
            self._waited_seconds = 0.0
            samples = [row.num_samples for row in rows]
            gain, sent = gain_of(samples, [row.num_steps for row in rows], max(samples)), None
            if gain.factor:
                own = offer.offer if offer and rows[members.rank].num_steps else None
                name = f"change of membership {members.membership.number}"
                sent = self._rule.send(members, name, part, own, samples[members.rank] / max(samples))
                with self._rule.staging.aside():
                    sent.handle.wait()
            by_name = dict(zip(members.membership.hosts, rows, strict=True))
            ledger = self._followed.ledger.after(members.membership.token, by_name)
            self._pending = _Pending(ledger, by_name, index, offer, sent, gain)
            message_seconds = self._waited_seconds
            members.barrier()
            if gain.factor:
                self._link.add(rows, message_seconds, self._waited_seconds - message_seconds, part.num_bytes)
            self._round_seconds.append(self._clock.now() - start)
            self._apply(self._pending)

    def _await_offer(self, index: int) -> Contribution | None:
        """Returns the offer for a fragment, after waiting for about a step. So the rounds follow the slowest host."""
        handover, settings, rows = self._handover, self._settings, self._handover.rows.values()
        if handover.is_stepping and handover.is_ready:
            seconds = 2 * handover.own.step_seconds * settings.local_steps / len(self._parts)
            # A host that is very much slower than the others sends in some of the rounds only.
            fastest = min((row.step_seconds for row in rows if row.step_seconds), default=math.inf)
            seconds = min(seconds, settings.max_staleness / 4 * fastest) + _LATE_SECONDS
            if not self._wait(lambda: handover.offer is not None or not handover.is_stepping, seconds):
                handover.is_stepping = False
        elif not any(row.num_steps or row.num_fetched is not None for row in rows):
            self._wait(lambda: handover.offer is not None and handover.offer.offer is not None, _IDLE_SECONDS)
        offer = handover.offer
        return offer if offer is not None and offer.part == index and not self._is_absent() else None

    def _is_absent(self) -> bool:
        handover = self._handover
        limit = max(self._outage_seconds, 10 * handover.own.step_seconds)
        return self._clock.now() - handover.visited_at > limit and len(handover.rows) > 1

    def _own_row(self, part: Fragment, offer: Contribution | None) -> Row:
        handover, since, is_switching = self._handover, self._minority_since, self.roster.can_switch
        self._num_told_suspensions = self._network.num_suspensions
        if self._copy is not None:
            return Row(self._network.label, self._num_fetched, self._piece_bytes, is_switching=is_switching)
        row = handover.own._replace(
            fingerprint=handover.model.fingerprint(part.elements),
            is_absent=offer is None and self._is_absent(),
            is_switching=is_switching,
            has_slept=self._has_slept,
            has_waited=since is not None and self._clock.now() - since > self._outage_seconds,
        )
        if offer is None:
            return row
        offer.check()  # Weights that are not finite must never reach the other hosts.
        return row._replace(**offer.counts)

    def _pass_pieces(self, members: Members, rows: Sequence[Row]) -> None:
        """Sends each joiner the next piece of the model as it is before this round. The holders take turns."""
        model, buffers = self._followed, self._handover.buffers
        holders = [rank for rank, row in enumerate(rows) if row.num_fetched is None]
        start, total = self._clock.now(), len(model.weights)
        pieces = {
            rank: slice(
                row.num_fetched, min(row.num_fetched + row.piece_bytes // model.bytes_per_weight, total)
            )
            for rank, row in enumerate(rows)
            if row.num_fetched is not None
        }
        sizes = {rank: (each.stop - each.start) * model.bytes_per_weight for rank, each in pieces.items()}
        routes = [
            (
                holders[(model.ledger.round + place) % len(holders)],
                rank,
                sizes[rank] + len(buffers) * (each.stop == total),
            )
            for place, (rank, each) in enumerate(pieces.items())
        ]
        data = members.send(
            routes, lambda rank: model.read(pieces[rank]) + buffers * (pieces[rank].stop == total)
        )
        if (piece := pieces.get(members.rank)) is not None:
            # The rounds follow the slowest host's steps, so a fast link has time for more.
            if self._clock.now() - start < max(row.step_seconds for row in rows) / 2:
                self._piece_bytes = max(self._piece_bytes, min(2 * self._piece_bytes, _PIECE_BYTES[1]))
            model.write(piece, memoryview(data)[: sizes[members.rank]])
            self._num_fetched, self._fetched_buffers = piece.stop, data[sizes[members.rank] :]

    def _apply(self, pending: _Pending) -> None:
        handover, model, rows, self._pending = self._handover, self._followed, pending.rows, None
        own, before = rows[self._network.name], model.ledger.version
        with handover.lock:
            if pending.sent is not None:
                self._rule.apply(pending.sent, pending.gain, model)
            model.ledger, handover.rows = pending.ledger, rows
            is_accepted = pending.offer is not None and pending.offer is handover.offer
            if is_accepted:
                handover.offer = None
            self._record(
                "round",
                tag=model.ledger.version.tag,
                after=before.tag,
                part=pending.part,
                is_accepted=is_accepted,
            )
            self.report.count(model.ledger, rows)
        self._rule.staging.wait()  # This thread reads y on the CPU.
        self._rule.late_reads.read_all()
        self._plan_reserve(model.ledger, rows)
        if before.is_secure_with([row for row in rows.values() if row.num_fetched is None]):
            self._minority_since, self._num_harmless_suspensions = None, self._num_told_suspensions
        elif self._minority_since is None:
            self._minority_since = self._clock.now()
        if self._copy is not None and self._num_fetched == len(model.weights):
            self._copy = None
            self.report.end_fetching()
            self._restart(model)
            torch_private.free_cached_pinned_memory()  # That of the host's own y and u.
        elif own.is_absent:
            self._restart(model)
        self.applied.set()

    def _plan_reserve(self, ledger: Ledger, rows: Mapping[str, Row]) -> None:
        """All hosts keep batches for the same time, so that they reach the end together."""
        fastest = min((row.step_seconds for row in rows.values() if row.step_seconds), default=0.0)
        seconds_so_far = ledger.version.samples / (
            sum(row.samples_per_second for row in rows.values()) or math.inf
        )
        spare = min(self._settings.max_staleness * fastest, _RESERVE_SHARE * seconds_so_far)
        round_seconds = max(median_low(self._round_seconds), *(row.step_seconds for row in rows.values()))
        self._handover.reserve_seconds = _RESERVE_ROUNDS * round_seconds, spare
        self._network.patience_seconds = min(max(spare / 2, _PATIENCE_SECONDS[0]), _PATIENCE_SECONDS[1])


def _without_drifted(rows: list[Row]) -> list[Row]:
    """Turns the hosts whose weights differ from those of most holders into joiners."""
    holders = [row for row in rows if row.num_fetched is None]

    def drifted_from(reference: Row) -> list[Row]:
        return [
            row
            for row in holders
            if row is not reference and have_drifted(row.fingerprint, reference.fingerprint)
        ]

    if not drifted_from(holders[0]):
        return rows
    fewest = min(map(drifted_from, holders), key=len)
    drifted = {id(each) for each in fewest}
    return [Row(row.label, 0, is_switching=row.is_switching) if id(row) in drifted else row for row in rows]
