"""The steps of streaming Local SGD (`algorithms/streaming`) among hosts that come and go, on the first rank of a host.

A background thread sends and applies the rounds (`rounds.py`). After a step, the rank follows those that have been
applied, and offers the next fragment if its last offer has been accepted. Neither waits for another host. The rank
waits only after `max_staleness` steps without an accepted offer. Under `auto`, those count beyond the usual rounds.
"""

from __future__ import annotations

import json
import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from statistics import median_high, median_low
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch import nn
from typing_extensions import Unpack

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.streaming.fragment import Offer
from pushreduce.communication.interface.broadcast import digest_of
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import JoinError
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.runtime.health import outage, shutdown
from pushreduce.engine.membership.description import (
    Sharded,
    describe_worker,
    shared_buffers,
    short_hash,
)
from pushreduce.engine.membership.group import Group
from pushreduce.engine.membership.handover import Contribution, Handover
from pushreduce.engine.membership.ledger import MAX_BATCHES_OF_HOST, Ledger, Row, Version
from pushreduce.engine.membership.members import bytes_of, fill
from pushreduce.engine.membership.roster import Status
from pushreduce.engine.membership.rounds import Rounds
from pushreduce.engine.membership.shared_model import SharedModel

_POLL_SECONDS, _SECONDS_BEFORE_NOTICE, _SECONDS_FOR_LATECOMER = 0.1, 15.0, 60.0
_NUM_TIMED_STEPS, _SECONDS_OF_SHARE = 5, 60.0
_MAX_LEFT_OUT = 5
"""A host ends once that many of its changes have been left out, with no step settled between them."""


class Data(NamedTuple):
    """The batches that the hosts share out. They are numbered from 0 through all epochs."""

    description: str
    """It says what a number stands for, and must be the same on all hosts."""
    end: int
    """The number of batches in the whole run."""
    first_after: Callable[[int], int]
    """Takes the samples of a state that has no ledger, and returns the number of the next batch."""
    samples_before: int = 0
    """The samples of the completed epochs, for a script that has loaded only its weights."""
    checksums: Mapping[str, str] = MappingProxyType({})
    """They are compared last, because any other difference between two hosts is easier to understand."""


class _Step(NamedTuple):
    number: int
    num_samples: int
    batches: Sequence[int]


class ChangingRounds(Algorithm):
    """The worker of one host. It joins the others at its first step, so that a state can be loaded first.

    Args:
        communicator: it has only this rank.
        time_limit_seconds: how long the host waits while it is in no membership, or 0 for no limit.
        sharded: the host's weights, if `model` is the whole copy of its shards.
    """

    has_own_pace = True

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: LocalSGDSettings,
        network: HostNetwork,
        *,
        time_limit_seconds: float = 0,
        sharded: Sharded | None = None,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self.settings, self._network, self._clock = settings, network, network.clock
        self._time_limit_seconds, self._sharded = time_limit_seconds, sharded
        self.job: dict[str, str] = {}
        """Further values that all hosts must have in common. Set it and `data` before the host joins."""
        self.data: Data | None = None
        self.announce: Callable[[str], object] = lambda line: shutdown.say(f"pushreduce: {line}")
        self.must_stop: Callable[[], bool] = lambda: False
        """Ends any wait for the other hosts."""
        self.is_stopping = self.has_joined = self.has_all_batches = False
        """The last says that the host has trained on its last batch of the run."""
        self._rule = rule = StreamingLocalSGD(self, settings, num_workers=None, offloads=True)
        rule.outer = first = SharedModel.of(rule.outer, Ledger(Version("")))
        self._parts = rule.fragments
        self._handover = Handover(first, Row(network.label))
        self._saved_data: str | None = None
        self.rounds = Rounds(
            network,
            self._handover,
            rule,
            settings,
            new_rule=self._new_rule,
            outage_seconds=outage.given_seconds() or outage.DEFAULT_SECONDS,
            record=self._record,
        )
        self.generation = 0
        self.batches: frozenset[int] = frozenset()
        """The batches that this host holds, including those whose steps are still being sent."""
        self.end_of_deals, self.has_last_deal = 0, False
        """The first batch that no host has been dealt, and whether no other host has a batch of the run left."""
        self.used_batches: list[int] = []
        """The caller adds those of the coming step."""
        self.num_batches_wanted = 0
        """The caller sets how many the host wants beyond `batches`."""
        self._unsettled: deque[_Step] = deque()
        self._next_part = self._num_offered = 0
        self._rates = [0.0] * len(self._parts)
        """The highest learning rate since each fragment was offered."""
        self._gained_steps = Counter[int]()
        """How many more steps than its own each fragment's change stands for, after the rounds of a group."""
        self.skipped: frozenset[int] = frozenset()
        """The batches that have twice been in a change that was left out. They count as used."""
        self.num_left_out = self.num_skipped_samples = self._num_samples = self._num_failures = 0
        self._suspects: frozenset[int] = frozenset()
        self._offered: list[_Step] = []
        """The steps that the last offer settles."""
        self._num_left: tuple[Ledger | None, int] = None, 0
        self._recent: deque[tuple[float, float]] = deque(maxlen=_NUM_TIMED_STEPS)
        """The seconds of work and the speed of the last steps."""
        self._has_told_difference = self._has_told_split = self._has_told_end = False
        self._step_began_at, self._waited_seconds, self._seconds_alone = self._clock.now(), 0.0, 0.0

    def _new_rule(self) -> StreamingLocalSGD:
        rule = StreamingLocalSGD(
            self, self.settings, num_workers=None, offloads=True, staging=self._rule.staging
        )
        for each, own in zip(rule.fragments, self._parts, strict=True):
            # The hosts have agreed on these, whatever the optimizer's settings are now.
            each.floor.limit, each.decaying = own.floor.limit, own.decaying
        return rule

    @property
    def _group(self) -> Group | None:
        group = self.rounds.nearby.group
        return group if group is not None and group.generation == self.generation else None

    @property
    def ledger(self) -> Ledger:
        return self._handover.model.ledger

    @property
    def is_ready(self) -> bool:
        """Whether the parameters are those of the job."""
        return self._handover.is_ready and self.generation == self._handover.generation

    @property
    def reserve_steps(self) -> float:
        """The number of steps for which this host should have batches."""
        handover, (needed, spare) = self._handover, self._handover.reserve_seconds
        if seconds := handover.own.step_seconds:
            return 1 + min((needed + spare) / seconds, 4 * self._max_steps)
        # A new host must neither run out if it is fast, nor hold up the end of the run if it is slow.
        known = [row.step_seconds for row in handover.rows.values() if row.step_seconds] or [math.inf]
        return 3 + max(needed / min(known), (needed + spare) / max(known))

    @property
    def steps_of_deal(self) -> float:
        """The number of steps that this host takes while a batch passes to another."""
        return self._handover.reserve_seconds[0] / (self._handover.own.step_seconds or math.inf)

    @property
    def _max_steps(self) -> float:
        if not self.settings.measure_link:
            return self.settings.max_staleness
        spare = self._handover.reserve_seconds[1] / (self._handover.own.step_seconds or math.inf)
        return max(self.settings.max_staleness, spare) + self.steps_of_deal

    @property
    def fair_share(self) -> float:
        """This host's part of the run's unused batches, by the members' speeds."""
        handover, ledger = self._handover, self.ledger
        rows = {**handover.rows, self._network.name: handover.own}.values()
        if self.data is None or len(rows) == 1:
            return math.inf
        if self._num_left[0] is not ledger:
            used = sum(row.num_unsettled_batches for row in handover.rows.values())
            self._num_left = ledger, max(ledger.num_open(self.data.end) - used, 1)
        slowest = min((row.samples_per_second for row in rows if row.samples_per_second), default=1.0)
        total = sum(row.samples_per_second or slowest for row in rows if not (row.is_absent or row.is_done))
        return self._num_left[1] * (handover.own.samples_per_second or slowest) / (total or slowest)

    def give_back(self, batches: Collection[int]) -> None:
        """Frees batches for the other hosts."""
        with self._handover.lock:
            if self.generation == self._handover.generation:
                self._handover.returned |= frozenset(batches)
                self.batches, self.has_last_deal = self.batches.difference(batches), False

    @property
    def num_dropped_samples(self) -> int:
        """The samples that this process has trained on, and that the shared model does not contain."""
        return self._num_samples - self.ledger.samples_by_name.get(self._network.name, 0)

    # -- joining ---------------------------------------------------------------------------------------------------

    @property
    def _samples_at_start(self) -> int:
        return self.progress.agreed_samples or (self.data.samples_before if self.data else 0)

    def _has_final_model(self) -> bool:
        if (data := self.data) is None:
            return False
        if self.ledger.version.tag and self._saved_data == data.description:
            return not self.ledger.num_open(data.end)
        return data.first_after(self._samples_at_start) >= data.end

    def _join(self) -> None:
        if self.has_joined:
            return
        self.has_joined, handover, data = True, self._handover, self.data
        self.rounds.roster.is_finished = self._has_final_model()
        model, samples = handover.model, self._samples_at_start
        if not model.ledger.version.tag:
            self.parameters.copy_to(model.weights)
        if not model.ledger.version.tag or self._saved_data != (data and data.description):
            if model.ledger.version.tag:
                self.announce(
                    "the batches differ from those of the saved run, so some samples of this epoch may repeat"
                )
            first = data.first_after(samples) if data else 0
            tag = f"{digest_of(model.weights).hex()} {digest_of(model.momentum).hex()} {samples} {first}"
            model.ledger = Ledger(
                Version(tag, samples), next_batch=first, outer_floor=self.settings.outer_floor
            )
        handover.buffers, handover.visited_at = self._read_buffers(), self._clock.now()
        network = self._network
        self.announce(
            f"this host is {network.label}" + f", and listens on port {network.port}" * (not network.entry)
        )
        self._network.start(
            {**self.job, **self._describe(), **(data.checksums if data else {})}, Status, self.rounds.run
        )

    def _describe(self) -> dict[str, str]:
        decaying = [[index, *each.decaying] for index, each in enumerate(self._parts)]
        of_host = ("offload", "measure_link", *["outer_floor"] * self.settings.measure_link)
        chosen = {name: str(each) for name, each in asdict(self.settings).items() if name not in of_host}
        return {
            **describe_worker(self, self._sharded),
            "the checksum of the list of matrices with weight decay": short_hash(decaying),
            **{f"the algorithm's {name}": each for name, each in chosen.items()},
            "the data": self.data.description if self.data else "not shared out",
            "the number of batches": str(self.data and self.data.end),
        }

    def _read_buffers(self) -> bytes:
        return b"".join(
            bytes_of(each.detach().to("cpu", copy=True).contiguous().view(-1))
            for each in shared_buffers(self.model)
        )

    def _write_buffers(self, data: bytes) -> None:
        first = 0
        for each in shared_buffers(self.model):
            values = torch.empty(each.numel(), dtype=each.dtype, device="cpu")
            fill(values, data[first : first + values.nbytes])
            each.data.copy_(values.view(each.shape))
            first += values.nbytes

    # -- steps -----------------------------------------------------------------------------------------------------

    def _step(self, num_samples: int) -> None:
        num_samples = int(num_samples)  # Messages take no number of NumPy.
        if not self.is_ready:  # The gradient is that of other weights.
            self._time_step(num_samples)
            self._wait_until(lambda: self.is_ready)
            return
        self._local_update()
        rate = self._learning_rate
        self._record("step", step=self._num_steps, num_samples=num_samples, learning_rate=rate)
        self._num_steps += 1
        self._num_samples += num_samples
        self._rule.count_step()
        self._rates = [max(each, rate) for each in self._rates]
        self._keep(num_samples)
        if (group := self._group) is not None:
            group.count_step(num_samples, rate)
        if self._handover.offer is not None:
            self._rule.catch_up(self._wait_for_acceptance)
        self._time_step(num_samples)
        with self._rule.after_update():
            self._visit(is_stepping=True)
        if self._num_steps - self._num_offered >= self._max_steps:
            self._wait_until(lambda: self._num_steps - self._num_offered < self._max_steps)

    def _wait_for_acceptance(self, seconds: float) -> bool:
        self.rounds.applied.clear()
        if self._handover.offer is not None:
            self.rounds.applied.wait(seconds)
        return self._handover.offer is None

    def _skip_step(self) -> None:
        """Waits for a moment, because the caller has run out of batches and would otherwise spin."""
        self._keep(0)
        before, polls = self.batches, iter([False])
        self._wait_until(lambda: self.batches != before or next(polls, True))

    def _keep(self, num_samples: int) -> None:
        if num_samples or self.used_batches:
            self._unsettled.append(_Step(self._num_steps, num_samples, self.used_batches))
            self.used_batches = []

    def _time_step(self, num_samples: int) -> None:
        now, waited, self._waited_seconds = self._clock.now(), self._waited_seconds, 0.0
        working, self._step_began_at = max(now - self._step_began_at - waited, 1e-9), now
        self._recent.append((working, num_samples / working))
        seconds, speeds = zip(*self._recent, strict=True)
        self._handover.own = self._handover.own._replace(
            step_seconds=median_low(seconds), samples_per_second=median_high(speeds)
        )
        self._count_time(working, is_blocked=False)

    def _count_time(self, seconds: float, *, is_blocked: bool) -> None:
        own, weight = self._handover.own, -math.expm1(-seconds / _SECONDS_OF_SHARE)
        self._handover.own = own._replace(
            blocked_share=(1 - weight) * own.blocked_share + weight * is_blocked
        )

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Keeps exchanging with the background thread until `condition` holds, or the run must stop."""
        with self._timed("communication_seconds"):
            self._join()
        start = self._clock.now()
        while True:
            self.rounds.applied.clear()
            self._visit(is_stepping=False)
            self.is_stopping = self.must_stop()
            self.progress.stop_requested = self._stop_wanted = self._stop_wanted or self.is_stopping
            if self.is_stopping or condition():
                break
            before = self._clock.now()
            with self._timed("blocked_seconds"):
                self._handover.is_waiting = True
                self.rounds.applied.wait(_POLL_SECONDS)
            seconds = min(self._clock.now() - before, 1.0)  # A longer time was spent suspended.
            self._count_time(seconds * self.is_ready, is_blocked=True)
            self._count_time_alone(seconds)
            self._tell_of_end()
        self._handover.is_waiting = False
        self._waited_seconds += self._clock.now() - start

    def _tell_of_end(self) -> None:
        is_late = self._clock.now() > self._step_began_at + _SECONDS_BEFORE_NOTICE and self._num_steps
        if is_late and self.data and self.end_of_deals >= self.data.end and not self._has_told_end:
            self._has_told_end = True
            self.announce("this host has no batch left, and waits for the last steps and rounds of the job")

    def _count_time_alone(self, seconds: float) -> None:
        roster, before = self.rounds.roster, self._seconds_alone
        self._seconds_alone = (
            0.0 if roster.mesh is not None or self.rounds.fetcher.is_fetching else before + seconds
        )
        is_news = self._seconds_alone and self._network.difference and not self._has_told_difference
        if is_news or before < _SECONDS_BEFORE_NOTICE <= self._seconds_alone:
            self._has_told_difference = bool(self._network.difference)
            self.announce(f"this host is waiting, because {roster.obstacle()}")
        if 0 < self._time_limit_seconds < self._seconds_alone:
            raise JoinError(
                f"this host has waited for {self._time_limit_seconds:g} s, because {roster.obstacle()}"
            )

    def _visit(self, *, is_stepping: bool) -> None:
        """Takes what the background thread has finished, and offers it the next change."""
        handover, lines = self._handover, self.rounds.report.lines
        while lines:
            self.announce(lines.popleft())
        if self._network.refusal:
            raise JoinError(self._network.refusal)
        if handover.error is not None:
            raise handover.error
        handover.visited_at, self.progress.stop_requested = self._clock.now(), self._stop_wanted
        self.stats.bytes_sent = self.rounds.bytes_sent
        if not handover.lock.acquire(
            blocking=not is_stepping
        ):  # The outer step of a large model takes a while.
            return
        try:
            with self._timed("communication_seconds"), torch.no_grad():
                if self.generation != handover.generation:
                    self._restart()
                if handover.is_ready:
                    self._exchange(is_stepping=is_stepping)
            handover.is_stepping = is_stepping
        finally:
            handover.lock.release()
        self._network.news.set()

    def _restart(self) -> None:
        handover, steps = self._handover, [*self._offered, *self._unsettled]
        self.generation, self.batches, self.used_batches = handover.generation, frozenset(), []
        self.end_of_deals, self.has_last_deal = 0, False
        self._offered, self._unsettled, self.skipped = [], deque(), frozenset()
        if self.num_left_out != handover.num_left_out:
            self.num_left_out = handover.num_left_out
            self._skip_if_repeated(steps)
        self._num_offered, self._gained_steps = self._num_steps, Counter()
        self._next_part = self.ledger.round % len(self._parts)
        if handover.is_ready:
            self._rule.adopt()
            self._write_buffers(handover.buffers)
            self._record("adopt", tag=self.ledger.version.tag)

    def _skip_if_repeated(self, steps: Sequence[_Step]) -> None:
        """The batches of a change that was left out get a second try, because the fault may not be theirs."""
        self._num_failures += 1
        if self._num_failures == _MAX_LEFT_OUT:
            raise JoinError(
                f"{_MAX_LEFT_OUT} changes of this host in a row were far larger than those of the others: check its "
                "data and its hardware, or clip the gradients"
            )
        repeated = [each for each in steps if self._suspects.intersection(each.batches)]
        self._suspects = frozenset(batch for each in steps for batch in each.batches)
        if repeated:
            self.skipped = frozenset(batch for each in repeated for batch in each.batches)
            self._unsettled.append(_Step(self._num_steps, 0, sorted(self.skipped)))
            self.num_skipped_samples += (count := sum(each.num_samples for each in repeated))
            self.announce(f"warning: {count:,} samples are skipped, because they were twice in such a change")

    def _exchange(self, *, is_stepping: bool) -> None:
        handover, moved = self._handover, list(map(self._parts.index, self._rule.follow()))
        for index in moved:
            self._record("follow", tag=self.ledger.version.tag, part=index)
        interval = self.settings.local_steps // len(self._parts) if is_stepping else 0
        if handover.offer is None and self._unsettled and self._num_steps - self._num_offered >= interval:
            handover.offer = self._offer()
        if (group := self._group) is not None:
            self._gained_steps.update(group.exchange(moved, partial(self._check, self._num_steps)))
        self.batches = frozenset(self.ledger.held.get(self._network.name, ())) - handover.returned
        self.end_of_deals, end = self.ledger.next_batch, self.data.end if self.data else 0
        self.has_last_deal = self.end_of_deals >= end and not (
            handover.returned or self.ledger.others_hold_any(self._network.name, end)
        )
        is_done = self.has_all_batches and not self._unsettled and handover.offer is None
        offered = handover.offer.counts["settled_samples"] if handover.offer else 0
        own_samples = offered + sum(each.num_samples for each in self._unsettled)
        handover.own = handover.own._replace(
            num_batches=0
            if self.has_all_batches
            else min(len(self.batches) + self.num_batches_wanted, MAX_BATCHES_OF_HOST),
            num_unsettled_batches=sum(len(each.batches) for each in self._unsettled),
            unsettled_samples=own_samples,
            is_done=is_done,
        )
        self._estimate_progress(own_samples)

    def _offer(self) -> Contribution:
        index, self._next_part = self._next_part, (self._next_part + 1) % len(self._parts)
        part, unsent_steps, step = self._parts[index], self._rule.unsent_steps, self._num_steps
        counts: dict[str, Any] = {
            "num_steps": unsent_steps[part],
            "num_samples": sum(
                each.num_samples for each in self._unsettled if each.number > step - unsent_steps[part]
            ),
        }
        counts["learning_rate"], self._rates[index] = self._rates[index], 0.0
        offer, self._num_offered = self._rule.offer(part) if unsent_steps[part] else None, step
        if offer is not None:
            counts["is_grouped"] = index in self._gained_steps
            counts["num_steps"] += self._gained_steps.pop(index, 0)
        if any(each.num_samples for each in self._offered):
            self._num_failures = 0
        self._offered = settled = []
        while self._unsettled and self._unsettled[0].number <= step - max(unsent_steps.values()):
            settled.append(self._unsettled.popleft())
        counts["settled_samples"] = sum(each.num_samples for each in settled)
        counts["settled_batches"] = [batch for each in settled for batch in each.batches]
        counts["unsettled_samples"] = sum(each.num_samples for each in self._unsettled)
        if index == 0 and (buffers := self._read_buffers()):
            if len(buffers) != len(self._handover.buffers):
                raise JoinError(
                    "a buffer of the model has changed its size: register it with persistent=False"
                )
            self._handover.buffers = buffers
        self._record("offer", part=index, first=part.elements.start, end=part.elements.stop, **counts)
        self.stats.messages += offer is not None
        return Contribution(index, offer, counts, partial(self._check, step, offer))

    def _check(self, step: int, offer: Offer | None) -> None:
        if offer is not None and offer.total is not None and not math.isfinite(offer.total.wait()):
            self._refuse_non_finite(step)

    def _estimate_progress(self, own_samples: int) -> None:
        progress, rows = self.progress, self._handover.rows
        reported = rows[self._network.name].unsettled_samples if self._network.name in rows else 0
        progress.agreed_samples = self.ledger.version.samples + sum(
            row.unsettled_samples for row in rows.values()
        )
        progress.own_samples = max(own_samples - reported, 0)
        own, others = self._handover.own, (row for name, row in rows.items() if name != self._network.name)
        speeds = [row.samples_per_second for row in others if row.samples_per_second and not row.is_absent]
        speed = own.samples_per_second if own.step_seconds else min(speeds, default=1.0)
        progress.share = speed / (speed + sum(speeds))

    # -- finishing -------------------------------------------------------------------------------------------------

    def _finish(self) -> Waits[None]:
        """Waits for the other hosts only at the end of the run, where they all get the same weights."""
        handover = self._handover

        def is_finished() -> bool:
            if self.has_all_batches:
                rows = handover.rows.values()
                return self.is_ready and bool(rows) and all(row.is_done or row.is_absent for row in rows)
            has_sent_all = not self._unsettled and handover.offer is None
            return self.is_ready and (self.data is not None or has_sent_all)

        if not self.has_joined:
            return
        self._keep(0)
        self._wait_until(is_finished)
        self._visit(is_stepping=False)
        self._step_began_at, self._waited_seconds = self._clock.now(), 0.0
        self.progress.agreed_samples, self.progress.own_samples = self.ledger.version.samples, 0
        if self.is_ready and handover.own.is_done:
            with handover.lock:
                self._rule.adopt()
            if (split := self.rounds.report.split(self.ledger.version)) and not self._has_told_split:
                self._has_told_split = True
                self.announce(f"warning: {split}")
        yield from ()

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        own = self.parameters.host_copies()
        with self._handover.lock:
            if self.ledger.version.tag:
                self.parameters.copy_from(self._rule.settled().weights)
        try:
            yield
        finally:
            self.parameters.restore(own)

    def close(self) -> None:
        super().close()
        if not (self.has_joined or self.rounds.is_closing) and self._has_final_model():
            self.announce("the job has ended, but this host looks for others that lack the final model")
            self._handover.own = self._handover.own._replace(is_done=True)
            self._join()
        if self._handover.own.is_done and not self.rounds.is_closing:
            self._await_latecomers()
        self.rounds.is_closing = True
        self._network.news.set()
        self._network.close()

    def _await_latecomers(self) -> None:
        rounds, roster, told, served_at = self.rounds, self.rounds.roster, set[str](), self._clock.now()
        while not (self._handover.error or self._network.refusal or self.must_stop()):
            late = {
                each.label
                for name, each in roster.friends.items()
                if not (name in rounds.mates or each.is_finished)
            }
            if not late and (roster.is_running or roster.is_aside):
                return
            served_at = self._clock.now() if rounds.is_serving else served_at
            if self._clock.now() > served_at + _SECONDS_FOR_LATECOMER:
                self.announce("this host leaves, because no other host has fetched the model for a minute")
                return
            for label in sorted(late - told):
                self.announce(f"this host stays until {label} has the final model")
            told |= late
            self._clock.sleep(_POLL_SECONDS)

    # -- state -----------------------------------------------------------------------------------------------------

    def _state(self) -> dict[str, Any]:
        """Returns the shared model, with the keys of `LocalSGD`. The batches of unsent steps are open in its ledger."""
        with self._handover.lock:
            model = self._handover.model
            self._rule.staging.wait()
            if not self.has_joined and not model.ledger.version.tag:
                self.parameters.copy_to(model.weights)
            return {
                "round": model.ledger.round,
                "num_averaged_steps": 0,
                "outer": self.settings.outer,
                "outer_weights": model.weights.clone(),
                "outer_momentum": model.momentum.clone(),
                "ledger": json.dumps([model.ledger, self.data and self.data.description]),
            }

    def _restore(self, state: Mapping[str, Any]) -> None:
        self.begin_from(dict(state))
        if "ledger" in state:
            model = self._handover.model
            ledger, self._saved_data = json.loads(state["ledger"])
            model.ledger = Ledger.from_list(ledger)
            model.weights.copy_(state["outer_weights"])

    def common_state(self) -> dict[str, torch.Tensor]:
        return {f"{self.settings.outer}_momentum": self._rule.settled().momentum}

    def begin_at(self, samples: int) -> None:
        if self.has_joined:
            raise JoinError(
                "the weights or the optimizer's state were replaced after this host had joined, which the other hosts "
                "would take for a step: load them before the first batch or step"
            )
        super().begin_at(samples)
        self._handover.model.ledger = Ledger(Version(""))
        self._handover.model.momentum.zero_()

    def begin_from(self, state: dict[str, Any]) -> None:
        super().begin_from(state)
        momentum = self._handover.model.momentum
        if state["outer"] in ("whitened", "nesterov") and len(state["outer_momentum"]) == len(momentum):
            momentum.copy_(state["outer_momentum"])


def memory_model_sizes(settings: LocalSGDSettings) -> float:
    """Returns the host memory of y, u and three fragments, and of the rounds that a paused host has yet to follow."""
    return 2.5 + 3 / settings.num_fragments
