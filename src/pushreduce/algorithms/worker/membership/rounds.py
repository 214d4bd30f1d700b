"""The background thread of a host's first rank, which takes part in every round even while training pauses.

A membership begins with `ledger.elect`. Hosts that lack the elected model leave it again, recover
(`recovery/`), and then come back. Round t has these stages:

1. The hosts gather a `Header` each.
2. They send fragment t mod F, as streaming Local SGD does (`algorithms/streaming`).
3. They confirm that they have the mean, and only then commit the round.

If the membership breaks, the round leaves no trace, and the change is offered again in the next membership. A host
that is left alone by the loss of a relay postpones the next round, so that all still have one model when they meet.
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
from pushreduce.algorithms.worker.membership import screening
from pushreduce.algorithms.worker.membership.channel import Channel, Contribution, ReserveSeconds
from pushreduce.algorithms.worker.membership.group import Group
from pushreduce.algorithms.worker.membership.grouping import Grouping
from pushreduce.algorithms.worker.membership.ledger import Claim, Header, Ledger, Version, elect
from pushreduce.algorithms.worker.membership.link_timer import LinkTimer
from pushreduce.algorithms.worker.membership.members import Members, MembershipLostError
from pushreduce.algorithms.worker.membership.recovery.client import RecoveryClient
from pushreduce.algorithms.worker.membership.recovery.server import RecoveryServer
from pushreduce.algorithms.worker.membership.recovery.transfers import Change
from pushreduce.algorithms.worker.membership.report import Report
from pushreduce.algorithms.worker.membership.roster import Roster
from pushreduce.algorithms.worker.membership.shared_model import SharedModel
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.interface.peer_messages import Label

_POLL_SECONDS = 0.5
_IDLE_SECONDS = 0.05
_LATE_SECONDS = 0.25
_RESERVE_ROUNDS = 3
_RESERVE_SHARE = 0.25
"""The size of the hosts' reserve of batches, as in `streaming/own_pace.py`."""
_PATIENCE_SECONDS = 1.0, 30.0
"""The limits of the time for which a silent host stays a member. The others must have work for twice as long."""
_SECONDS_FOR_CALLERS = 10.0
"""The time that the other hosts get to reach a relay that is back."""
_LONG_ROUND = 4
"""The length from which a round gets a warning, as a multiple of `max_staleness` steps."""
_LONG_ROUND_SECONDS = 5.0
"""The time below which a round never gets that warning."""


class _Pending(NamedTuple):
    """A round whose messages have all arrived, and which is not committed yet."""

    ledger: Ledger
    headers: dict[str, Header]
    fragment_index: int
    contribution: Contribution | None
    sent: Round | None
    change: Change | None
    """The round as a recovering host replays it, or None if it has no step or its messages were not kept."""
    gain: Gain
    is_rejected: bool


class _ClosedError(Exception):
    """The signal that ends the thread."""


class Rounds:
    """The background thread of one host, which enters memberships and takes their rounds.

    Args:
        new_rule: returns a further rule for the same weights.
        outage_seconds: after this time, a minority counts as the job, and a host that does not train is paused.
        record: receives the events that an oracle needs.
    """

    def __init__(
        self,
        network: HostNetwork,
        channel: Channel,
        rule: StreamingLocalSGD,
        settings: LocalSGDSettings,
        *,
        new_rule: Callable[[], StreamingLocalSGD],
        outage_seconds: float,
        record: Callable[..., None],
    ) -> None:
        self._network = network
        self._channel = channel
        self._rule = rule
        self._settings = settings
        self._fragments = rule.fragments
        self._clock = network.clock
        self._outage_seconds = outage_seconds
        self._record = record
        self.report = Report()
        self.roster = Roster(network, self.report.warn)
        self._server = RecoveryServer(network, self.roster, rule, channel.model.num_bytes, outage_seconds)
        self.link = LinkTimer(rule, settings, self.report.lines.append)
        self._waited_seconds = 0.0
        self.committed = network.new_signal()
        """The signal that wakes training after a commit, a restart or an error."""
        self.is_closing = False
        self.bytes_sent = 0
        self.recovery = RecoveryClient(
            network, self.roster, channel, rule, link=self.link, report=self.report, wait=self._wait
        )
        self.grouping = Grouping(
            network,
            self.roster,
            channel,
            new_rule,
            interval=max(settings.local_steps // len(self._fragments), 1),
            report=self.report,
            wait=self._wait,
            count_bytes=self._count_bytes,
            record=record,
        )
        self._pending: _Pending | None = None
        self._num_harmless_suspensions = 0
        self._num_reported_suspensions = 0
        self._minority_since: float | None = None
        self._resumes_at = 0.0
        self._round_seconds: deque[float] = deque([0.0], maxlen=5)
        self._wanted_seconds: deque[float] = deque([0.0, 0.0], maxlen=2)
        """The least length of a round that the last rounds have asked for. Batches for it arrive a round later."""
        self._has_warned_of_length = False
        self._sizes = screening.ChangeSizes(rule.staging.device)
        self.last_members: Sequence[str] = ()
        """The hosts of the last membership in which all had this host's model."""

    @property
    def _was_suspended(self) -> bool:
        return self._network.num_suspensions > self._num_harmless_suspensions

    def run(self) -> None:
        try:
            if (device := self._rule.staging.device).type == "cuda":
                torch.cuda.set_device(device)  # A new thread would create a context on GPU 0.
            while True:
                with suppress(MembershipLostError):
                    self._take_rounds(self._enter_membership())
        except _ClosedError:
            return
        except Exception as error:  # Training raises it.
            self._channel.error = error
            self.committed.set()

    def _wait(
        self, condition: Callable[[], bool], seconds: float = math.inf, *, is_member: bool = True
    ) -> bool:
        deadline = self._clock.now() + seconds
        while True:
            self._network.news.clear()
            self.roster.update()
            if self.is_closing:
                raise _ClosedError
            self.bytes_sent += self._server.serve(self._channel.model, self._channel.buffers)
            self.recovery.advance()
            if condition():
                return True
            if is_member and self.roster.mesh is None:
                raise MembershipLostError
            if (left := deadline - self._clock.now()) <= 0:
                return False
            self._network.news.wait(min(left, _POLL_SECONDS))

    def _wait_in_group(self, condition: Callable[[], bool], seconds: float = math.inf) -> None:
        """Waits as a member, and meanwhile takes the rounds of this host's group."""
        deadline = self._clock.now() + seconds
        grouping = self.grouping
        while True:
            self._wait(lambda: condition() or grouping.is_connected, deadline - self._clock.now())
            if condition() or self._clock.now() >= deadline or not grouping.is_connected:
                return
            grouping.take_round(self._next_contribution_of)

    def _next_contribution_of(self, group: Group) -> Contribution | None:
        self._await_contribution(group)
        return self._contribution_of(group, group.fragment_index)

    def _await_others(self, condition: Callable[[], bool]) -> None:
        start = self._clock.now()
        self._wait_in_group(condition)
        self._waited_seconds += self._clock.now() - start

    def _count_bytes(self, count: int) -> None:
        self.bytes_sent += count

    # -- the start of a membership ---------------------------------------------------------------------------------

    def _enter_membership(self) -> Members:
        roster = self.roster
        channel = self._channel
        recovery = self.recovery
        self._wait(lambda: roster.can_switch or recovery.elected is not None, is_member=False)
        if recovery.elected is not None and not recovery.fetch(recovery.elected):
            if recovery.was_running:
                self._restart(channel.model)
            raise MembershipLostError
        members = Members(
            *roster.switch(), self._network.name, roster.exclude, self._await_others, self._count_bytes
        )
        own = channel.model.ledger.version
        pending = self._pending
        own_samples = channel.model.ledger.samples_of(self._network.label)
        claim = Claim(
            own, pending and pending.ledger.version, roster.is_running, self._was_suspended, own_samples
        )
        # A host that has fetched the model may still lack the last round.
        entry = self._network.label, claim if recovery.elected is None else None
        labels, claims = zip(*members.allgather(entry, tuple[Label, Claim | None]), strict=True)
        if not any(claims):
            roster.begin_recovery()
            raise MembershipLostError
        best, holders = elect({rank: claim for rank, claim in enumerate(claims) if claim})
        if not any(claims[holder].is_running for holder in holders):
            best = best._replace(origin=members.membership.token)
        lost = self.report.labels.keys() - members.membership.hosts
        silent = [
            host for host in sorted(lost) if not (channel.own.is_done or self._network.has_departed(host))
        ]
        self._server.expect(silent, median_low(self._round_seconds))
        if members.rank in holders:
            self._continue_from(best, keeps_copy=bool(silent) and len(holders) <= len(lost))
        elif model := recovery.catch_up(best, [members.membership.hosts[holder] for holder in holders]):
            self._server.log.clear()
            self._restart(model)
            recovery.forget_copy()
        else:
            if recovery.elected is None:
                self.report.begin_fetching(own, best, labels[holders[0]], has_trained=roster.is_running)
            self._begin_recovery(best)
            raise MembershipLostError
        members.barrier()
        self.last_members = members.membership.hosts
        if members.size > 1 and not silent and best.has_majority(members.size):
            recovery.forget_copy()
        if not channel.own.is_done:  # At the end of the run, all hosts leave.
            self.report.enter(members.membership, labels, silent, best)
        self._resumes_at = self._clock.now() + self._seconds_for_relayed(members)
        return members

    def _seconds_for_relayed(self, members: Members) -> float:
        """Returns for how long the rounds are postponed, because the missing hosts may only have lost their relay."""
        now = self._clock.now()
        relayed = {name for name, header in self._channel.headers.items() if header.is_relayed}
        missing = relayed.difference(members.membership.hosts)
        if all(map(self._network.has_departed, missing)):
            return 0.0
        if members.size == 1 and self._minority_since is None and not self._channel.own.is_done:
            self._minority_since = now
            self.report.lines.append(
                "this host trains on, but puts off its rounds while its batches last, in case the others do the same. "
                "Until then, its evaluations and checkpoints lack the new steps"
            )
        seconds = 0.0 if self._minority_since is None else self._minority_since + self._outage_seconds - now
        has_majority = self._channel.model.ledger.version.has_majority(members.size)
        return min(seconds, _SECONDS_FOR_CALLERS) if has_majority else seconds

    def _continue_from(self, best: Version, *, keeps_copy: bool) -> None:
        channel = self._channel
        pending = self._pending
        if keeps_copy:  # If the other side wins, this host needs only its rounds.
            self.recovery.keep_copy()
        if pending is not None and pending.ledger.version.tag == best.tag:
            self._commit(pending)
        self._pending = None
        self.roster.origin = best.origin
        channel.model.ledger = channel.model.ledger._replace(version=best)
        if not channel.is_ready:
            self._restart(channel.model)

    def _restart(self, model: SharedModel) -> None:
        channel = self._channel
        self.roster.origin = model.ledger.version.origin
        with channel.lock:
            if not model.ledger.includes(channel.model.ledger):
                channel.replaced = channel.replaced or channel.model.ledger.version
            channel.model = model
            channel.is_ready = True
            channel.contribution = None
            self._rule.outer = model
            channel.released = frozenset()
            self._rule.forget_rounds()
            channel.generation += 1
            self._record("restart", tag=model.ledger.version.tag)
        self.committed.set()

    def _begin_recovery(self, best: Version, *, has_drifted: bool = False) -> None:
        self._pending = None
        self._network.patience_seconds = _PATIENCE_SECONDS[1]  # It holds nobody up, and has more to lose.
        self.recovery.begin(best, has_drifted=has_drifted)

    # -- a round ---------------------------------------------------------------------------------------------------

    def _take_rounds(self, members: Members) -> None:
        """Takes rounds until all members are connected to the next membership."""
        self.link.begin_membership()
        ledger = self._channel.model.ledger
        self.link.follow_outer_step(is_scaled=ledger.is_scaled)
        for fragment in self._fragments:  # A new member has not seen the last means.
            fragment.floor.previous = torch.empty(0, device="cpu") if ledger.version.samples else None
            fragment.floor.limit = (
                ledger.outer_floor if self._settings.measure_link else self._settings.outer_floor
            )
        try:
            while self._take_round(members):
                pass
        finally:
            self.grouping.reset()

    def _take_round(self, members: Members) -> bool:
        channel = self._channel
        roster = self.roster
        token = members.membership.token
        if (left := self._resumes_at - self._clock.now()) > 0:
            self._wait(lambda: channel.is_waiting or roster.can_switch, left)
            self._resumes_at = 0.0 if channel.is_waiting else self._resumes_at
        start = self._clock.now()
        ledger = channel.model.ledger
        index = ledger.round % len(self._fragments)
        self._await_contribution(channel)
        own_seconds = self._clock.now() - start
        self._wait_in_group(
            lambda: channel.is_waiting or roster.can_switch, min(self._wanted_seconds) - own_seconds
        )
        start = self._clock.now() - own_seconds  # Otherwise, each lost host would make the rounds longer.
        fragment = self._fragments[index]
        contribution = self._contribution_of(channel, index)
        own_header = self.link.fill_in(self._own_header(members, fragment, contribution))
        headers = members.allgather(own_header, Header)
        if all(header.is_switching for header in headers):
            roster.abandon()  # If the next membership has failed meanwhile, this one is repaired.
            return False
        if any(header.postpones for header in headers):
            return True
        self.report.warn_of_minority()
        is_rejected = self._screen(members, headers, ledger.version)
        contribution = None if is_rejected else contribution
        self._record("send", token=token, round=ledger.round, has_offer=contribution is not None)
        members.means = []
        members.compresses_alone = self._server.expects_hosts
        self.link.begin_round(headers, compresses_alone=members.compresses_alone)
        self.grouping.begin_round(members, headers, ledger.round)
        self._waited_seconds = 0.0
        members.delays = [0.0] * members.size
        samples = [header.num_samples for header in headers]
        gain = gain_of(samples, [header.num_steps for header in headers], max(samples))
        # Momentum on top of the groups' momentum would overshoot.
        gain = gain._replace(
            is_plain=2 * sum(header.num_samples for header in headers if header.is_grouped) > sum(samples)
        )
        sent = None
        change = None
        if gain.factor:
            own = contribution.offer if contribution and headers[members.rank].num_steps else None
            name = f"change of membership {members.membership.number}"
            sent = self._rule.send(members, name, fragment, own, samples[members.rank] / max(samples))
            with self._rule.staging.aside():
                sent.handle.wait()
            if members.size > 1 or members.compresses_alone:
                change = Change(
                    index,
                    self.link.bits,
                    gain.factor,
                    gain.num_steps,
                    0.0,
                    members.size,
                    members.means,
                    gain.is_plain,
                    fragment.scales,
                )
        by_name = dict(zip(members.membership.hosts, headers, strict=True))
        after = ledger.after(token, by_name)
        self._pending = _Pending(after, by_name, index, contribution, sent, change, gain, is_rejected)
        message_seconds = self._waited_seconds
        members.barrier()
        if gain.factor:
            self.link.add(
                headers, message_seconds, self._waited_seconds - message_seconds, fragment.num_bytes
            )
            self.grouping.add(max(self._waited_seconds, min(self._wanted_seconds)), members.delays)
            self._round_seconds.append(self._clock.now() - start)
        self._commit(self._pending)
        return True

    def _screen(self, members: Members, headers: list[Header], version: Version) -> bool:
        """Removes the rejected changes from `headers`, and returns whether this host's is one of them.

        Raises:
            MembershipLostError: if a host has drifted, and must recover.
        """
        if drifted := screening.find_drifted(headers):
            self.grouping.leave()
            if members.rank in drifted:
                self.report.begin_fetching(version, version, "", has_trained=True)
                self._begin_recovery(version, has_drifted=True)
            self._wait(lambda: False)  # The others go on once those hosts have left.
        rejected = screening.find_huge(headers)
        for rank, factor in rejected.items():
            self.report.warn_of_rejection(headers[rank].label, factor)
            headers[rank] = headers[rank]._replace(
                num_steps=0, num_samples=0, committed_samples=0, committed_batches=(), uncommitted_samples=0
            )
        return members.rank in rejected

    def _await_contribution(self, source: Channel | Group) -> None:
        """Waits for about a step, so the rounds follow the slowest host. A late offer must wait for its next turn."""
        channel = self._channel
        settings = self._settings
        headers = source.headers.values()
        own = source.headers.get(self._network.name)
        if channel.is_stepping and channel.is_ready:
            seconds = 2 * channel.own.step_seconds * settings.local_steps / len(self._fragments)
            # A host that is very much slower than the others sends in some of the rounds only.
            fastest = min(
                (header.step_seconds for header in headers if header.step_seconds), default=math.inf
            )
            seconds = min(seconds, settings.max_staleness / 4 * fastest) + _LATE_SECONDS
            if not self._wait(lambda: source.contribution is not None or not channel.is_stepping, seconds):
                channel.is_stepping = False
        elif channel.is_waiting and own is not None and own.num_steps and own.uncommitted_samples:
            # Training has yet to see that round.
            self._wait(lambda: source.contribution is not None, _POLL_SECONDS)
        elif not any(header.num_steps for header in headers):
            self._wait(
                lambda: source.contribution is not None and source.contribution.offer is not None,
                _IDLE_SECONDS,
            )

    def _contribution_of(self, source: Channel | Group, index: int) -> Contribution | None:
        contribution = source.contribution
        if contribution is None or contribution.fragment_index != index or self._is_paused():
            return None
        return contribution

    def _is_paused(self) -> bool:
        channel = self._channel
        limit = max(self._outage_seconds, 10 * channel.own.step_seconds)
        return self._clock.now() - channel.polled_at > limit and len(channel.headers) > 1

    def _own_header(self, members: Members, fragment: Fragment, contribution: Contribution | None) -> Header:
        channel = self._channel
        since = self._minority_since
        self._num_reported_suspensions = self._network.num_suspensions
        if contribution is not None:
            contribution.check()  # Weights that are not finite must never reach the other hosts.
            if contribution.offer is not None:
                self._sizes.measure(contribution.offer, channel.model.weights[fragment.elements])
        return self._sizes.fill_in(channel.own, is_alone=members.size == 1)._replace(
            released=sorted(channel.released),
            fingerprint=channel.model.fingerprint(fragment.elements),
            joining=self._server.joining(),
            round_seconds=self._server.round_seconds(members.membership.hosts),
            near=() if self._is_paused() else self.grouping.near_ranks(members.rank),
            is_relayed=self._network.is_relayed,
            postpones=self._clock.now() < self._resumes_at,
            is_paused=contribution is None and self._is_paused(),
            is_switching=self.roster.can_switch,
            was_suspended=self._was_suspended,
            has_timed_out=since is not None and self._clock.now() - since > self._outage_seconds,
            **(contribution.counts if contribution else {}),
        )

    def _commit(self, pending: _Pending) -> None:
        channel = self._channel
        model = self._channel.model
        headers = pending.headers
        self._pending = None
        own = headers[self._network.name]
        before = model.ledger.version
        with channel.lock:
            if pending.sent is not None:
                self._rule.apply(pending.sent, pending.gain)
            model.ledger = pending.ledger
            channel.headers = headers
            channel.released = channel.released.difference(own.released)
            is_accepted = pending.contribution is not None and pending.contribution is channel.contribution
            if is_accepted:
                channel.contribution = None
            self._record(
                "round",
                tag=model.ledger.version.tag,
                after=before.tag,
                part=pending.fragment_index,
                is_accepted=is_accepted,
            )
            self.report.count(model.ledger, headers)
        self._rule.staging.wait()  # This thread reads y on the CPU.
        self._rule.late_reads.read_all()
        self._log_round(pending, before)
        self._sizes.count(headers.values(), own, is_rejected=pending.is_rejected)
        self._plan_reserve(model.ledger, headers)
        if before.is_secure_with(list(headers.values())):
            self._minority_since = None
            self._num_harmless_suspensions = self._num_reported_suspensions
        elif self._minority_since is None:
            self._minority_since = self._clock.now()
        if self._clock.now() > self.recovery.used_at + self._outage_seconds:
            self.recovery.forget_copy()
        if own.is_paused or pending.is_rejected:
            channel.num_rejected += pending.is_rejected
            self._restart(model)
        self.committed.set()

    def _log_round(self, pending: _Pending, before: Version) -> None:
        log = self._server.log
        change = pending.change
        floor = self._fragments[pending.fragment_index].last_floor
        if pending.sent is not None and change is None:
            log.clear()
            return
        if change is not None:
            change = change._replace(floor=0.0 if floor is None else float(floor))
        log.add(before.tag, pending.ledger.version.tag, change, is_expected=self._server.expects_hosts)

    def _plan_reserve(self, ledger: Ledger, headers: Mapping[str, Header]) -> None:
        """Sets the time for which the hosts keep batches, so that they reach the end together."""
        fastest = min(
            (header.step_seconds for header in headers.values() if header.step_seconds), default=0.0
        )
        seconds_so_far = ledger.version.samples / (
            sum(header.samples_per_second for header in headers.values()) or math.inf
        )
        longest = self._settings.max_staleness * fastest
        spare = min(longest, _RESERVE_SHARE * seconds_so_far)
        if self._settings.measure_link and any(header.is_relayed for header in headers.values()):
            spare = max(spare, min(_LONG_ROUND * longest, seconds_so_far, self._outage_seconds))
        wanted = max(header.round_seconds for header in headers.values())
        self._wanted_seconds.append(wanted if self._settings.measure_link else min(wanted, longest / 2))
        usual = median_low(self._round_seconds)
        round_seconds = max(
            usual, self._wanted_seconds[-1], *(header.step_seconds for header in headers.values())
        )
        # A link that has just got slow must not starve the hosts until that shows in the usual round.
        needed = max(_RESERVE_ROUNDS * round_seconds, 2 * self._waited_seconds)
        self._channel.reserve_seconds = ReserveSeconds(needed, spare)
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
