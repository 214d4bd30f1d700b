"""The steps of streaming Local SGD (`algorithms/streaming`) among hosts that come and go, on the first rank of a host.

A background thread sends and commits the rounds (`rounds.py`). After a step, the rank follows those that have been
committed, and offers the next fragment if its last offer is among them. Neither waits for another host. The rank waits
only after `max_staleness` steps without a committed offer. With `measure_link`, they follow the usual rounds.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Unpack

import torch
from torch import nn

from pushreduce.algorithms.auto.joining_choice import with_outer
from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.streaming.fragment import Offer
from pushreduce.algorithms.worker.join_facts import Data
from pushreduce.algorithms.worker.membership.channel import Channel, Contribution
from pushreduce.algorithms.worker.membership.description import Sharded, describe_worker, short_hash
from pushreduce.algorithms.worker.membership.group import Group
from pushreduce.algorithms.worker.membership.leader import replaced_model
from pushreduce.algorithms.worker.membership.leader.assignment import HostBatches
from pushreduce.algorithms.worker.membership.leader.buffers import read_buffers, write_buffers
from pushreduce.algorithms.worker.membership.leader.monitor import POLL_SECONDS, Monitor
from pushreduce.algorithms.worker.membership.leader.rejections import Rejections
from pushreduce.algorithms.worker.membership.leader.speed import SpeedMeter, estimate_progress
from pushreduce.algorithms.worker.membership.leader.step_log import Step, StepLog
from pushreduce.algorithms.worker.membership.ledger import Header, Ledger, Version
from pushreduce.algorithms.worker.membership.roster import Status
from pushreduce.algorithms.worker.membership.rounds import Rounds
from pushreduce.algorithms.worker.membership.shared_model import SharedModel
from pushreduce.communication.interface.broadcast import digest_of
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import JoinError
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.runtime.health import outage, shutdown

_TRACE_KEYS = {
    "committed_samples": "settled_samples",
    "committed_batches": "settled_batches",
    "uncommitted_samples": "unsettled_samples",
}
"""The counts of an offer that have other names in a trace."""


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
        self.settings = settings
        self._network = network
        self._clock = network.clock
        self._sharded = sharded
        self.job: dict[str, str] = {}
        """Further values that all hosts must have in common. Set it and `data` before the host joins."""
        self.data: Data | None = None
        self.announce: Callable[[str], object] = lambda line: shutdown.say(f"pushreduce: {line}")
        self.must_stop: Callable[[], bool] = lambda: False
        """The condition that ends any wait for the other hosts."""
        self.folder: Path | None = None
        """Where the host keeps a model that is replaced. A simulated host has no disk."""
        self.is_stopping = False
        self.has_joined = False
        self._saved_data: str | None = None
        """The description of the data in the state that was loaded."""
        self._rule = StreamingLocalSGD(self, settings, num_workers=None, offloads=True)
        initial = SharedModel(self._rule.outer.weights, self._rule.outer.momentum, Ledger(Version("")))
        self._rule.outer = initial
        self._channel = Channel(initial, Header(network.label))
        self.rounds = Rounds(
            network,
            self._channel,
            self._rule,
            settings,
            new_rule=self._new_rule,
            outage_seconds=outage.given_seconds() or outage.DEFAULT_SECONDS,
            record=self._record,
        )

        def announce(line: str) -> None:
            self.announce(line)  # The caller may replace it later.

        self.assignment = HostBatches(self._channel, network.name, settings)
        self.step_log = StepLog(self._rule)
        self.rejections = Rejections(announce)
        self._speed = SpeedMeter(self._channel, self._clock)
        self._monitor = Monitor(network, self._channel, self.rounds, announce, time_limit_seconds)

    def change_outer_step(self, settings: LocalSGDSettings) -> None:
        """Takes over settings that differ only in the outer step. The host must not have joined yet."""
        self.settings = settings
        self.rounds.link.settings = settings
        self.rounds.link.use(0)

    def _new_rule(self) -> StreamingLocalSGD:
        rule = StreamingLocalSGD(
            self, self.rounds.link.settings, num_workers=None, offloads=True, staging=self._rule.staging
        )
        for fragment, own in zip(rule.fragments, self._rule.fragments, strict=True):
            # The hosts have agreed on these, whatever the optimizer's settings are now.
            fragment.floor.limit = own.floor.limit
            fragment.decaying = own.decaying
        return rule

    @property
    def _group(self) -> Group | None:
        group = self.rounds.grouping.group
        return group if group is not None and group.generation == self.assignment.generation else None

    @property
    def ledger(self) -> Ledger:
        return self._channel.model.ledger

    @property
    def num_hosts(self) -> int:
        """The hosts that have taken part in the last round."""
        return max(len(self._channel.headers), 1)

    @property
    def is_ready(self) -> bool:
        """Whether the parameters are those of the job."""
        return self._channel.is_ready and not self.assignment.is_stale

    @property
    def num_dropped_samples(self) -> int:
        """The samples that this process has trained on, and that the shared model does not contain."""
        return self.step_log.num_samples - self.ledger.samples_by_name.get(self._network.name, 0)

    # -- joining ---------------------------------------------------------------------------------------------------

    @property
    def _samples_at_start(self) -> int:
        return self.progress.agreed_samples or (self.data.samples_before if self.data else 0)

    def _has_final_model(self) -> bool:
        if (data := self.data) is None:
            return False
        if self.ledger.version.tag and self._saved_data == data.description:
            return not self.ledger.num_uncommitted(data.end)
        return data.first_after(self._samples_at_start) >= data.end

    def _join(self) -> None:
        if self.has_joined:
            return
        self.has_joined = True
        self.rounds.roster.is_finished = self._has_final_model()
        model = self._channel.model
        if not model.ledger.version.tag:
            self.parameters.copy_to(model.weights)
            model.ledger = self._new_ledger(model)
        elif self._saved_data != (self.data and self.data.description):
            self.announce(
                "the batches differ from those of the saved run, so some samples of this epoch may repeat"
            )
            model.ledger = self._new_ledger(model)
        self._channel.buffers = read_buffers(self.model)
        self._channel.polled_at = self._clock.now()
        network = self._network
        port = "" if network.entry else f", and listens on port {network.port}"
        self.announce(f"this host is {network.label}{port}")
        network.start(self._describe(), Status, self.rounds.run)

    def _new_ledger(self, model: SharedModel) -> Ledger:
        samples = self._samples_at_start
        first = self.data.first_after(samples) if self.data else 0
        tag = f"{digest_of(model.weights).hex()} {digest_of(model.momentum).hex()} {samples} {first}"
        version = Version(f"{tag} {self.settings.outer}", samples)
        is_scaled = self.settings.outer == "scaled"
        return Ledger(version, next_batch=first, outer_floor=self.settings.outer_floor, is_scaled=is_scaled)

    def _describe(self) -> dict[str, str]:
        """Returns all that the hosts must have in common."""
        decaying = [[index, *fragment.decaying] for index, fragment in enumerate(self._rule.fragments)]
        of_host = {"offload", "measure_link"}
        if self.settings.measure_link:
            of_host.add("outer_floor")
        # The ledger decides between streaming's outer steps.
        settings = with_outer(self.settings, is_scaled=False)
        chosen = {name: str(value) for name, value in asdict(settings).items() if name not in of_host}
        return {
            **self.job,
            **describe_worker(self, self._sharded),
            "the checksum of the list of matrices with weight decay": short_hash(decaying),
            **{f"the algorithm's {name}": value for name, value in chosen.items()},
            "the data": self.data.description if self.data else "not shared out",
            "the number of batches": str(self.data and self.data.end),
            **(self.data.checksums if self.data else {}),
        }

    # -- steps -----------------------------------------------------------------------------------------------------

    def _step(self, num_samples: int) -> None:
        num_samples = int(num_samples)  # Messages take no number of NumPy.
        if not self.is_ready:  # The gradient is that of other weights.
            self._speed.end_step(num_samples)
            self._wait_until(lambda: self.is_ready)
            return
        self._local_update()
        rate = self._learning_rate
        self._record("step", step=self._num_steps, num_samples=num_samples, learning_rate=rate)
        self._num_steps += 1
        self._rule.count_step()
        self.step_log.add(self._num_steps, num_samples, rate)
        if (group := self._group) is not None:
            group.count_step(num_samples, rate)
        if self._channel.contribution is not None:
            self._rule.catch_up(self._wait_for_commit)
        self._speed.end_step(num_samples)
        with self._rule.after_update():
            self._poll(is_stepping=True)
        if not self._may_step():
            self._wait_until(self._may_step)

    def _may_step(self) -> bool:
        return self._num_steps - self.step_log.step_of_last_offer < self.assignment.max_staleness

    def _wait_for_commit(self, seconds: float) -> bool:
        self.rounds.committed.clear()
        if self._channel.contribution is not None:
            self.rounds.committed.wait(seconds)
        return self._channel.contribution is None

    def _skip_step(self) -> None:
        """Waits for a moment, because the caller has run out of batches and would otherwise spin."""
        self.step_log.add(self._num_steps)
        before = self.assignment.batches
        polls = iter([False])
        self._wait_until(lambda: self.assignment.batches != before or next(polls, True))

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Polls the background thread until `condition` holds, or the run must stop."""
        with self._timed("communication_seconds"):
            self._join()
        start = self._clock.now()
        while True:
            self.rounds.committed.clear()
            self._poll(is_stepping=False)
            self.is_stopping = self.must_stop()
            self._stop_wanted = self._stop_wanted or self.is_stopping
            self.progress.stop_requested = self._stop_wanted
            if self.is_stopping or condition():
                break
            before = self._clock.now()
            with self._timed("blocked_seconds"):
                self._channel.is_waiting = True
                self.rounds.committed.wait(POLL_SECONDS)
            seconds = min(self._clock.now() - before, 1.0)  # A longer time was spent suspended.
            self._speed.count_time(seconds if self.is_ready else 0.0, is_blocked=True)
            self._monitor.count_wait(seconds)
            if self._num_steps and self.data and self.assignment.first_unassigned >= self.data.end:
                self._monitor.announce_end(idle_since=self._speed.step_began_at)
        self._channel.is_waiting = False
        self._speed.waited_seconds += self._clock.now() - start

    def _poll(self, *, is_stepping: bool) -> None:
        """Takes what the background thread has committed, and offers it the next change."""
        self._monitor.check()
        channel = self._channel
        channel.polled_at = self._clock.now()
        self.progress.stop_requested = self._stop_wanted
        self.stats.bytes_sent = self.stats.bytes_on_wire = self.rounds.bytes_sent
        # A step does not wait for the lock, because the outer step of a large model takes a while.
        if not channel.lock.acquire(blocking=not is_stepping):
            return
        try:
            with self._timed("communication_seconds"), torch.no_grad():
                if self.assignment.is_stale:
                    self._restart()
                if channel.is_ready:
                    self._exchange(is_stepping=is_stepping)
                    self._update_counts()
            channel.is_stepping = is_stepping
        finally:
            channel.lock.release()
        self._network.news.set()

    def _restart(self) -> None:
        log = self.step_log
        dropped = [*log.offered, *log.pending]
        self.assignment.restart()
        log.restart(self._num_steps, self.ledger.round)
        self.rejections.restart(self._channel.num_rejected, dropped)
        if self.rejections.skipped:
            log.pending.append(Step(self._num_steps, 0, sorted(self.rejections.skipped)))
        if self._channel.is_ready:
            if self._channel.replaced and self.folder:
                self.announce(replaced_model.keep(self.model, self._channel.replaced, self.folder))
            self._channel.replaced = None
            self._rule.adopt()
            write_buffers(self.model, self._channel.buffers)
            self._record("adopt", tag=self.ledger.version.tag)

    def _exchange(self, *, is_stepping: bool) -> None:
        """Follows the committed rounds and makes the next offer, first for the membership and then for a group."""
        log = self.step_log
        fragments = self._rule.fragments
        moved = [fragments.index(fragment) for fragment in self._rule.follow()]
        for index in moved:
            self._record("follow", tag=self.ledger.version.tag, part=index)
        interval = self.settings.local_steps // len(fragments) if is_stepping else 0
        is_due = self._num_steps - log.step_of_last_offer >= interval
        if self._channel.contribution is None and log.pending and is_due:
            self._channel.contribution = self._next_contribution()
        if (group := self._group) is not None:
            log.gained_steps.update(group.exchange(moved, partial(self._check, self._num_steps)))

    def _update_counts(self) -> None:
        """Updates the assignment, this host's header and the job's progress."""
        log = self.step_log
        contribution = self._channel.contribution
        self.assignment.update(self.data.end if self.data else 0)
        offered_samples = contribution.counts["committed_samples"] if contribution else 0
        self._channel.update_header(
            num_batches=self.assignment.target_size,
            num_uncommitted_batches=sum(len(step.batches) for step in log.pending),
            uncommitted_samples=offered_samples + log.pending_samples,
            is_done=self.assignment.has_ended and not log.pending and contribution is None,
        )
        estimate_progress(self.progress, self._channel, self._network.name)

    def _next_contribution(self) -> Contribution:
        if any(step.num_samples for step in self.step_log.offered):  # They have been committed by now.
            self.rejections.num_consecutive = 0
        index, offer, counts = self.step_log.next_offer(self._num_steps)
        if index == 0 and (buffers := read_buffers(self.model)):
            if len(buffers) != len(self._channel.buffers):
                raise JoinError(
                    "a buffer of the model has changed its size: register it with persistent=False"
                )
            self._channel.buffers = buffers
        elements = self._rule.fragments[index].elements
        facts = {_TRACE_KEYS.get(name, name): value for name, value in counts.items()}
        self._record("offer", part=index, first=elements.start, end=elements.stop, **facts)
        self.stats.messages += offer is not None
        return Contribution(index, offer, counts, partial(self._check, self._num_steps, offer))

    def _check(self, step: int, offer: Offer | None) -> None:
        if offer is not None and offer.total is not None and not math.isfinite(offer.total.wait()):
            self._refuse_non_finite(step)

    # -- finishing -------------------------------------------------------------------------------------------------

    def _finish(self) -> Waits[None]:
        """Waits for the other hosts only at the end of the run, where they all get the same weights."""
        channel = self._channel

        def is_finished() -> bool:
            if self.assignment.has_ended:
                headers = channel.headers.values()
                return self.is_ready and bool(headers) and not any(header.is_training for header in headers)
            has_sent_all = not self.step_log.pending and channel.contribution is None
            return self.is_ready and (self.data is not None or has_sent_all)

        if not self.has_joined:
            return
        self.step_log.add(self._num_steps)
        self._wait_until(is_finished)
        self._poll(is_stepping=False)
        self._speed.begin_step()
        self.progress.agreed_samples = self.ledger.version.samples
        self.progress.own_samples = 0
        if self.is_ready and channel.own.is_done:
            with channel.lock:
                self._rule.adopt()
            self._monitor.announce_split()
        yield from ()

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        own = self.parameters.host_copies()
        with self._channel.lock:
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
            self._channel.update_header(is_done=True)
            self._join()
        if self._channel.own.is_done and not self.rounds.is_closing:
            self._monitor.await_latecomers(self.must_stop)
        self.rounds.is_closing = True
        self._network.news.set()
        self._network.close()

    # -- state -----------------------------------------------------------------------------------------------------

    def _state(self) -> dict[str, Any]:
        """Returns the shared model, with the keys of `LocalSGD`. A resumed run repeats the uncommitted steps."""
        with self._channel.lock:
            model = self._channel.model
            self._rule.staging.wait()
            if not self.has_joined and not model.ledger.version.tag:
                self.parameters.copy_to(model.weights)
            return {
                "round": model.ledger.round,
                "num_averaged_steps": 0,
                "outer": self.rounds.link.settings.outer,
                "outer_weights": model.weights.clone(),
                "outer_momentum": model.momentum.clone(),
                "ledger": json.dumps([model.ledger, self.data and self.data.description]),
            }

    def _restore(self, state: Mapping[str, Any]) -> None:
        self.begin_from(dict(state))
        if "ledger" in state:
            model = self._channel.model
            ledger, self._saved_data = json.loads(state["ledger"])
            model.ledger = Ledger.from_list(ledger)
            self.rounds.link.follow_outer_step(is_scaled=model.ledger.is_scaled)
            model.weights.copy_(state["outer_weights"])

    def common_state(self) -> dict[str, torch.Tensor]:
        return self._rule.common_state(self.rounds.link.settings.outer)

    def begin_at(self, samples: int) -> None:
        if self.has_joined:
            raise JoinError(
                "the weights or the optimizer's state were replaced after this host had joined, which the other hosts "
                "would take for a step: load them before the first batch or step"
            )
        super().begin_at(samples)
        self._channel.model.ledger = Ledger(Version(""))
        self._channel.model.momentum.zero_()

    def begin_from(self, state: dict[str, Any]) -> None:
        super().begin_from(state)
        momentum = self._channel.model.momentum
        if state["outer"] in ("whitened", "nesterov") and len(state["outer_momentum"]) == len(momentum):
            momentum.copy_(state["outer_momentum"])
