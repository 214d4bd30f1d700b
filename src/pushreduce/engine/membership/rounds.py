"""The background thread of a host's first rank, which takes part in every round even while training pauses.

A membership begins with `ledger.elect`. Hosts that lack the elected model leave it again, fetch the model
(`fetching.py`), and then come back. Round t has these stages:

1. The hosts gather a `Row` each.
2. They send fragment t mod F, as streaming Local SGD does (`algorithms/streaming`).
3. They confirm that they have the mean, and only then apply it.

If the membership breaks, the round leaves no trace, and the change is offered again in the next membership. A host
that is left alone by the loss of a relay puts off the next round, so that all still have one model when they meet.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from statistics import median_low
from typing import NamedTuple

import torch

from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import Round, StreamingLocalSGD, gain_of
from pushreduce.algorithms.streaming.fragment import Fragment, Gain
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.interface.peer_messages import Label
from pushreduce.engine.membership import screening
from pushreduce.engine.membership.fetching import Fetcher
from pushreduce.engine.membership.group import Group
from pushreduce.engine.membership.handover import Contribution, Handover
from pushreduce.engine.membership.ledger import Claim, Ledger, Row, Version, elect
from pushreduce.engine.membership.link_timer import LinkTimer
from pushreduce.engine.membership.members import Members, MembershipLostError
from pushreduce.engine.membership.nearby import Nearby
from pushreduce.engine.membership.outsiders import Outsiders
from pushreduce.engine.membership.report import Report
from pushreduce.engine.membership.roster import Roster
from pushreduce.engine.membership.shared_model import SharedModel
from pushreduce.engine.membership.transfers import Change

_POLL_SECONDS, _IDLE_SECONDS, _LATE_SECONDS = 0.5, 0.05, 0.25
_RESERVE_ROUNDS, _RESERVE_SHARE = 3, 0.25
"""The hosts' reserve of batches is that of `streaming/own_pace.py`."""
_PATIENCE_SECONDS = 1.0, 30.0
"""The limits of the time for which a silent host stays a member. The others must have work for twice as long."""
_SECONDS_FOR_CALLERS = 10.0
"""When a relay is back, the other hosts get this time to reach it too."""
_LONG_ROUND, _LONG_ROUND_SECONDS = 4, 5.0
"""A round gets a warning if it takes more than this many times `max_staleness` steps, and more than this time."""


class _Pending(NamedTuple):
    """A round whose messages have all arrived."""

    ledger: Ledger
    rows: dict[str, Row]
    part: int
    offer: Contribution | None
    sent: Round | None
    change: Change | None
    """It is None if the round has no step, or if the host has kept no messages."""
    gain: Gain
    is_left_out: bool


class _ClosedError(Exception):
    """Ends the thread."""


class Rounds:
    """Runs the rounds of one host.

    Args:
        new_rule: returns a further rule for the same weights.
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
        new_rule: Callable[[], StreamingLocalSGD],
        outage_seconds: float,
        record: Callable[..., None],
    ) -> None:
        self._network, self._handover, self._rule, self._settings = network, handover, rule, settings
        self._parts = rule.fragments
        self._clock, self._outage_seconds, self._record = network.clock, outage_seconds, record
        self.report = Report()
        self.roster = Roster(network, self.report.warn)
        self._outsiders = Outsiders(network, self.roster, rule, handover.model.num_bytes, outage_seconds)
        self._link, self._waited_seconds = LinkTimer(rule, settings, self.report.lines.append), 0.0
        self.applied = network.new_signal()
        """It is set whenever training may be able to go on."""
        self.is_closing = False
        self.bytes_sent = 0
        self.fetcher = Fetcher(
            network, self.roster, handover, rule, link=self._link, report=self.report, wait=self._wait
        )
        self.nearby = Nearby(
            network,
            self.roster,
            handover,
            new_rule,
            interval=max(settings.local_steps // len(self._parts), 1),
            report=self.report,
            wait=self._wait,
            count_bytes=self._count_bytes,
            record=record,
        )
        self._pending: _Pending | None = None
        self._num_harmless_suspensions = self._num_told_suspensions = 0
        self._minority_since: float | None = None
        self._resumes_at = 0.0
        self._round_seconds: deque[float] = deque([0.0], maxlen=5)
        self._wanted_seconds: deque[float] = deque([0.0, 0.0], maxlen=2)
        """The least length of a round that the last rounds have asked for. Batches for it arrive a round later."""
        self._has_warned_of_length = False
        self._sizes = screening.ChangeSizes(rule.staging.device)
        self.mates: Sequence[str] = ()
        """The hosts of the last membership in which all had this host's model."""

    @property
    def is_serving(self) -> bool:
        return bool(self.roster.asked_for_model())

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
            if self.is_closing:
                raise _ClosedError
            self.bytes_sent += self._outsiders.serve(self._handover.model, self._handover.buffers)
            self.fetcher.advance()
            if condition():
                return True
            if is_member and self.roster.mesh is None:
                raise MembershipLostError
            if (left := deadline - self._clock.now()) <= 0:
                return False
            self._network.news.wait(min(left, _POLL_SECONDS))

    def _wait_in_group(self, condition: Callable[[], bool], seconds: float = math.inf) -> None:
        """Waits as a member, and meanwhile takes the rounds of this host's group."""
        deadline, nearby = self._clock.now() + seconds, self.nearby
        while True:
            self._wait(lambda: condition() or nearby.is_connected, deadline - self._clock.now())
            if condition() or self._clock.now() >= deadline or not nearby.is_connected:
                return
            nearby.take_round(self._next_offer_of)

    def _next_offer_of(self, group: Group) -> Contribution | None:
        self._await_offer(group)
        return self._offer_of(group, group.part)

    def _await_others(self, condition: Callable[[], bool]) -> None:
        start = self._clock.now()
        self._wait_in_group(condition)
        self._waited_seconds += self._clock.now() - start

    def _count_bytes(self, count: int) -> None:
        self.bytes_sent += count

    # -- the start of a membership ---------------------------------------------------------------------------------

    def _enter_membership(self) -> Members:
        roster, handover, fetcher = self.roster, self._handover, self.fetcher
        self._wait(lambda: roster.can_switch or fetcher.elected is not None, is_member=False)
        if fetcher.elected is not None and not fetcher.fetch(fetcher.elected):
            if fetcher.has_run:
                self._restart(handover.model)
            raise MembershipLostError
        members = Members(
            *roster.switch(), self._network.name, roster.exclude, self._await_others, self._count_bytes
        )
        own, pending = handover.model.ledger.version, self._pending
        own_samples = handover.model.ledger.samples_of(self._network.label)
        claim = Claim(
            own, pending and pending.ledger.version, roster.is_running, self._has_slept, own_samples
        )
        # A host that has fetched the model may still lack the last round.
        entry = self._network.label, claim if fetcher.elected is None else None
        labels, claims = zip(*members.allgather(entry, tuple[Label, Claim | None]), strict=True)
        if not any(claims):
            roster.stand_aside()
            raise MembershipLostError
        best, holders = elect({rank: each for rank, each in enumerate(claims) if each})
        if not any(claims[each].is_running for each in holders):
            best = best._replace(origin=members.membership.token)
        lost = self.report.labels.keys() - members.membership.hosts
        silent = [
            each for each in sorted(lost) if not (handover.own.is_done or self._network.has_departed(each))
        ]
        self._outsiders.expect(silent, median_low(self._round_seconds))
        if members.rank in holders:
            self._continue_from(best, keeps_copy=bool(silent) and len(holders) <= len(lost))
        elif model := fetcher.catch_up(best, [members.membership.hosts[each] for each in holders]):
            self._outsiders.log.clear()
            self._restart(model)
            fetcher.forget_copy()
        else:
            if fetcher.elected is None:
                self.report.begin_fetching(own, best, labels[holders[0]], has_trained=roster.is_running)
            self._stand_aside(best)
            raise MembershipLostError
        members.barrier()
        self.mates = members.membership.hosts
        if members.size > 1 and not silent and best.has_majority(members.size):
            fetcher.forget_copy()
        if not handover.own.is_done:  # At the end of the run, all hosts leave.
            self.report.enter(members.membership, labels, silent, best)
        self._resumes_at = self._clock.now() + self._seconds_for_relayed(members)
        return members

    def _seconds_for_relayed(self, members: Members) -> float:
        """Returns for how long the rounds are put off, because the missing hosts may only have lost their relay."""
        now, relayed = (
            self._clock.now(),
            {name for name, row in self._handover.rows.items() if row.is_relayed},
        )
        missing = relayed.difference(members.membership.hosts)
        if all(map(self._network.has_departed, missing)):
            return 0.0
        if members.size == 1 and self._minority_since is None and not self._handover.own.is_done:
            self._minority_since = now
            self.report.lines.append(
                "this host trains on, but puts off its rounds while its batches last, in case the others do the same. "
                "Until then, its evaluations and checkpoints lack the new steps"
            )
        seconds = 0.0 if self._minority_since is None else self._minority_since + self._outage_seconds - now
        has_majority = self._handover.model.ledger.version.has_majority(members.size)
        return min(seconds, _SECONDS_FOR_CALLERS) if has_majority else seconds

    def _continue_from(self, best: Version, *, keeps_copy: bool) -> None:
        handover, pending = self._handover, self._pending
        if keeps_copy:  # If the other side wins, this host needs only its rounds.
            self.fetcher.keep_copy()
        if pending is not None and pending.ledger.version.tag == best.tag:
            self._apply(pending)
        self._pending, self.roster.origin = None, best.origin
        handover.model.ledger = handover.model.ledger._replace(version=best)
        if not handover.is_ready:
            self._restart(handover.model)

    def _restart(self, model: SharedModel) -> None:
        handover, self.roster.origin = self._handover, model.ledger.version.origin
        with handover.lock:
            handover.model, handover.is_ready, handover.offer = model, True, None
            self._rule.outer, handover.returned = model, frozenset()
            self._rule.forget_rounds()
            handover.generation += 1
            self._record("restart", tag=model.ledger.version.tag)
        self.applied.set()

    def _stand_aside(self, best: Version, *, has_drifted: bool = False) -> None:
        self._pending = None
        self._network.patience_seconds = _PATIENCE_SECONDS[1]  # It holds nobody up, and has more to lose.
        self.fetcher.stand_aside(best, has_drifted=has_drifted)

    # -- a round ---------------------------------------------------------------------------------------------------

    def _serve(self, members: Members) -> None:
        """Takes rounds until all members are connected to the next membership."""
        self._link.begin_membership()
        ledger = self._handover.model.ledger
        for each in self._parts:  # A new member has not seen the last means.
            each.floor.previous = torch.empty(0, device="cpu") if ledger.version.samples else None
            each.floor.limit = (
                ledger.outer_floor if self._settings.measure_link else self._settings.outer_floor
            )
        try:
            while self._take_round(members):
                pass
        finally:
            self.nearby.reset()

    def _take_round(self, members: Members) -> bool:
        handover, roster, token = self._handover, self.roster, members.membership.token
        if (left := self._resumes_at - self._clock.now()) > 0:
            self._wait(lambda: handover.is_waiting or roster.can_switch, left)
            self._resumes_at = 0.0 if handover.is_waiting else self._resumes_at
        start, ledger = self._clock.now(), handover.model.ledger
        index = ledger.round % len(self._parts)
        self._await_offer(handover)
        own_seconds = self._clock.now() - start
        self._wait_in_group(
            lambda: handover.is_waiting or roster.can_switch, min(self._wanted_seconds) - own_seconds
        )
        start = self._clock.now() - own_seconds  # Otherwise, each lost host would make the rounds longer.
        part, offer = self._parts[index], self._offer_of(handover, index)
        rows = members.allgather(self._link.completed(self._own_row(members, part, offer)), Row)
        if all(row.is_switching for row in rows):
            roster.abandon()  # If the next membership has failed meanwhile, this one is repaired.
            return False
        if any(row.puts_off for row in rows):
            return True
        self.report.warn_of_minority()
        if drifted := screening.find_drifted(rows):
            self.nearby.leave()
            if members.rank in drifted:
                self.report.begin_fetching(ledger.version, ledger.version, "", has_trained=True)
                self._stand_aside(ledger.version, has_drifted=True)
            self._wait(lambda: False)  # The others go on once those hosts have left.
        for rank, factor in (huge := screening.find_huge(rows)).items():
            self.report.leave_out(rows[rank].label, factor)
            rows[rank] = rows[rank]._replace(
                num_steps=0, num_samples=0, settled_samples=0, settled_batches=(), unsettled_samples=0
            )
        offer = None if members.rank in huge else offer
        self._record("send", token=token, round=ledger.round, has_offer=offer is not None)
        members.means, members.rounds_alone = [], self._outsiders.are_expected
        self._link.follow(rows, rounds_alone=members.rounds_alone)
        self.nearby.follow(members, rows, ledger.round)
        self._waited_seconds, members.delays = 0.0, [0.0] * members.size
        samples = [row.num_samples for row in rows]
        gain, sent, change = gain_of(samples, [row.num_steps for row in rows], max(samples)), None, None
        # Momentum on top of the groups' momentum would overshoot.
        gain = gain._replace(
            is_plain=2 * sum(row.num_samples for row in rows if row.is_grouped) > sum(samples)
        )
        if gain.factor:
            own = offer.offer if offer and rows[members.rank].num_steps else None
            name = f"change of membership {members.membership.number}"
            sent = self._rule.send(members, name, part, own, samples[members.rank] / max(samples))
            with self._rule.staging.aside():
                sent.handle.wait()
            if members.size > 1 or members.rounds_alone:
                change = Change(
                    index,
                    self._link.bits,
                    gain.factor,
                    gain.num_steps,
                    0.0,
                    members.size,
                    members.means,
                    gain.is_plain,
                )
        by_name = dict(zip(members.membership.hosts, rows, strict=True))
        after = ledger.after(token, by_name)
        self._pending = _Pending(after, by_name, index, offer, sent, change, gain, members.rank in huge)
        message_seconds = self._waited_seconds
        members.barrier()
        if gain.factor:
            self._link.add(rows, message_seconds, self._waited_seconds - message_seconds, part.num_bytes)
            self.nearby.add(max(self._waited_seconds, min(self._wanted_seconds)), members.delays)
            self._round_seconds.append(self._clock.now() - start)
        self._apply(self._pending)
        return True

    def _await_offer(self, source: Handover | Group) -> None:
        """Waits for about a step, so the rounds follow the slowest host. A late offer must wait for its next turn."""
        handover, settings, rows = self._handover, self._settings, source.rows.values()
        own = source.rows.get(self._network.name)
        if handover.is_stepping and handover.is_ready:
            seconds = 2 * handover.own.step_seconds * settings.local_steps / len(self._parts)
            # A host that is very much slower than the others sends in some of the rounds only.
            fastest = min((row.step_seconds for row in rows if row.step_seconds), default=math.inf)
            seconds = min(seconds, settings.max_staleness / 4 * fastest) + _LATE_SECONDS
            if not self._wait(lambda: source.offer is not None or not handover.is_stepping, seconds):
                handover.is_stepping = False
        elif handover.is_waiting and own is not None and own.num_steps and own.unsettled_samples:
            self._wait(lambda: source.offer is not None, _POLL_SECONDS)  # Training has yet to see that round.
        elif not any(row.num_steps for row in rows):
            self._wait(lambda: source.offer is not None and source.offer.offer is not None, _IDLE_SECONDS)

    def _offer_of(self, source: Handover | Group, index: int) -> Contribution | None:
        offer = source.offer
        return offer if offer is not None and offer.part == index and not self._is_absent() else None

    def _is_absent(self) -> bool:
        handover = self._handover
        limit = max(self._outage_seconds, 10 * handover.own.step_seconds)
        return self._clock.now() - handover.visited_at > limit and len(handover.rows) > 1

    def _own_row(self, members: Members, part: Fragment, offer: Contribution | None) -> Row:
        handover, since = self._handover, self._minority_since
        self._num_told_suspensions = self._network.num_suspensions
        if offer is not None:
            offer.check()  # Weights that are not finite must never reach the other hosts.
            if offer.offer is not None:
                self._sizes.measure(offer.offer, handover.model.weights[part.elements])
        return self._sizes.completed(handover.own, is_alone=members.size == 1)._replace(
            returned=sorted(handover.returned),
            fingerprint=handover.model.fingerprint(part.elements),
            joining=self._outsiders.joining(),
            round_seconds=self._outsiders.round_seconds(members.membership.hosts),
            near=() if self._is_absent() else self.nearby.near_ranks(members.rank),
            is_relayed=self._network.is_relayed,
            puts_off=self._clock.now() < self._resumes_at,
            is_absent=offer is None and self._is_absent(),
            is_switching=self.roster.can_switch,
            has_slept=self._has_slept,
            has_waited=since is not None and self._clock.now() - since > self._outage_seconds,
            **(offer.counts if offer else {}),
        )

    def _apply(self, pending: _Pending) -> None:
        handover, model, rows, self._pending = self._handover, self._handover.model, pending.rows, None
        own, before = rows[self._network.name], model.ledger.version
        with handover.lock:
            if pending.sent is not None:
                self._rule.apply(pending.sent, pending.gain)
            model.ledger, handover.rows = pending.ledger, rows
            handover.returned = handover.returned.difference(own.returned)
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
        self._keep_round(pending, before)
        self._sizes.count(rows.values(), own, is_left_out=pending.is_left_out)
        self._plan_reserve(model.ledger, rows)
        if before.is_secure_with(list(rows.values())):
            self._minority_since, self._num_harmless_suspensions = None, self._num_told_suspensions
        elif self._minority_since is None:
            self._minority_since = self._clock.now()
        if self._clock.now() > self.fetcher.used_at + self._outage_seconds:
            self.fetcher.forget_copy()
        if own.is_absent or pending.is_left_out:
            handover.num_left_out += pending.is_left_out
            self._restart(model)
        self.applied.set()

    def _keep_round(self, pending: _Pending, before: Version) -> None:
        log, change, floor = self._outsiders.log, pending.change, self._parts[pending.part].last_floor
        if pending.sent is not None and change is None:
            log.clear()
            return
        if change is not None:
            change = change._replace(floor=0.0 if floor is None else float(floor))
        log.add(before.tag, pending.ledger.version.tag, change, is_expected=self._outsiders.are_expected)

    def _plan_reserve(self, ledger: Ledger, rows: Mapping[str, Row]) -> None:
        """All hosts keep batches for the same time, so that they reach the end together."""
        fastest = min((row.step_seconds for row in rows.values() if row.step_seconds), default=0.0)
        seconds_so_far = ledger.version.samples / (
            sum(row.samples_per_second for row in rows.values()) or math.inf
        )
        longest = self._settings.max_staleness * fastest
        spare = min(longest, _RESERVE_SHARE * seconds_so_far)
        if self._settings.measure_link and any(row.is_relayed for row in rows.values()):
            spare = max(spare, min(_LONG_ROUND * longest, seconds_so_far, self._outage_seconds))
        wanted = max(row.round_seconds for row in rows.values())
        self._wanted_seconds.append(wanted if self._settings.measure_link else min(wanted, longest / 2))
        usual = median_low(self._round_seconds)
        round_seconds = max(usual, self._wanted_seconds[-1], *(row.step_seconds for row in rows.values()))
        # A link that has just got slow must not starve the hosts until that shows in the usual round.
        self._handover.reserve_seconds = max(_RESERVE_ROUNDS * round_seconds, 2 * self._waited_seconds), spare
        self._network.patience_seconds = min(
            max(min(spare, longest) / 2, round_seconds, _PATIENCE_SECONDS[0]), _PATIENCE_SECONDS[1]
        )
        is_long = (
            0 < _LONG_ROUND * longest < usual and self._settings.measure_link and usual > _LONG_ROUND_SECONDS
        )
        if is_long and not self._has_warned_of_length:
            self._has_warned_of_length = True
            self.report.warn(
                f"a round takes {usual / fastest:,.0f} steps of the fastest host, which may raise the loss: leave out "
                "the host with the slowest link, or take larger batches"
            )
