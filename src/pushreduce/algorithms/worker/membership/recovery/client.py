"""The recovery of a host that lacks the job's model: it leaves the membership, fetches a copy, and restarts from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from pushreduce import torch_private
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.streaming.fragment import Gain
from pushreduce.algorithms.worker.membership.channel import Channel
from pushreduce.algorithms.worker.membership.ledger import Version
from pushreduce.algorithms.worker.membership.link_timer import LinkTimer
from pushreduce.algorithms.worker.membership.members import Replay
from pushreduce.algorithms.worker.membership.recovery.transfers import Change, Download, Position
from pushreduce.algorithms.worker.membership.report import Report
from pushreduce.algorithms.worker.membership.roster import Roster
from pushreduce.algorithms.worker.membership.shared_model import SharedModel
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.interface.peer_messages import BadMessageError

_POLL_SECONDS = 0.5
_SECONDS_FOR_SOURCE = 5.0
_SECONDS_PER_NOTICE = 30.0
_SECONDS_PER_TRIAL = 4.0
"""The time for which a long transfer tries each of a few sources, because the slow link may be a source's."""
_NUM_TRIALS = 4
_TRIALS_OF_LONG_TRANSFER = 4


class Wait(Protocol):
    """A function that keeps the roster and the transfers going until a condition holds, and returns whether it does."""

    def __call__(
        self, condition: Callable[[], bool], seconds: float = ..., *, is_member: bool = ...
    ) -> bool: ...


class RecoveryClient:
    """The receiving side of a recovery. It runs in the background thread."""

    def __init__(
        self,
        network: HostNetwork,
        roster: Roster,
        channel: Channel,
        rule: StreamingLocalSGD,
        *,
        link: LinkTimer,
        report: Report,
        wait: Wait,
    ) -> None:
        self._network = network
        self._roster = roster
        self._channel = channel
        self._rule = rule
        self._clock = network.clock
        self._link = link
        self._report = report
        self._wait = wait
        self._download: Download | None = None
        """The copy that is being fetched. A host in a minority keeps one too, because it may recover from there."""
        self.used_at = 0.0
        self._num_downloads = 0
        self.elected: Version | None = None
        """The version to which this host's has lost, while it fetches the model."""
        self.was_running = False
        """Whether the host was training before that."""

    @property
    def is_fetching(self) -> bool:
        download = self._download
        return download is not None and download.is_connected and not download.has_caught_up

    def advance(self) -> None:
        if (download := self._download) is None:
            return
        if self._roster.is_download_refused():
            download.close()
        try:
            if download.advance():
                self._network.news.set()
        except BadMessageError as error:
            self._roster.exclude(download.source, error)
            download.close()
            download.position = Position("", 0)

    def keep_copy(self) -> Download:
        if self._download is None:
            own = self._channel.model
            state = self._rule.new_outer_state()
            state.weights.copy_(own.weights)
            state.momentum.copy_(own.momentum)
            copy = SharedModel(state.weights, state.momentum, own.ledger)
            self._download = Download(copy, self._channel.buffers, self._replay)
        self.used_at = self._clock.now()
        return self._download

    def forget_copy(self) -> None:
        if self._download is not None:
            self._download.close()
            self._download = None
            self._roster.download = None
            torch_private.free_cached_pinned_memory()

    def begin(self, best: Version, *, has_drifted: bool) -> None:
        """Leaves the membership, and stops training until this host has the version `best`."""
        channel = self._channel
        roster = self._roster
        if self.elected is None:
            self.was_running = roster.is_running
        self.elected = best
        self._report.hosts = []
        roster.begin_recovery()
        roster.update()  # The others need not wait for the copy.
        download = self.keep_copy()
        download.close()
        if has_drifted:
            download.position = Position("", 0)
        with channel.lock:
            channel.is_ready = False
            channel.contribution = None
            self._rule.forget_rounds()
            channel.generation += 1

    def fetch(self, elected: Version) -> bool:
        """Returns True once this host has the model and a membership to enter, or False if its sources are gone."""
        roster = self._roster
        download = self.keep_copy()
        name = self._network.name
        own = self._channel.model.ledger.version
        seen_at = self._clock.now()
        shown_at = self._clock.now()
        num_retries = download.num_retries
        connected_at = seen_at
        speeds = dict[str, float]()
        while not roster.can_switch:
            now = self._clock.now()
            running = {k: v.origin for k, v in roster.reachable.items() if v.is_running}
            sources = [host for host, origin in running.items() if origin == elected.origin]
            is_usable = download.source in sources and download.is_connected
            is_timed = self.is_fetching and now > connected_at + _SECONDS_PER_TRIAL
            if is_usable and is_timed and download.source not in speeds:
                speeds[download.source] = download.num_bytes / (now - connected_at)
                is_usable = download.source == _best_source(download, sources, speeds)
            if not is_usable:
                source = _best_source(download, sources, speeds) if sources else None
                download.close()
                roster.download = None
                if source:
                    self._num_downloads += 1
                    connected_at = now
                    roster.download = source, f"{name} model {self._num_downloads}"
                    mesh = self._network.connect(roster.download[1], [source, name], is_for_model=True)
                    download.connect(source, mesh)
            seen_at = now if sources else seen_at
            # A host without any training must not start the job from zero, only because it is cut off.
            if now > seen_at + _SECONDS_FOR_SOURCE and (running or own.samples or not elected.samples):
                self.elected = None
                roster.is_recovering = False
                self.used_at = now
                return False
            if download.has_caught_up:
                roster.is_recovering = False
            elif not roster.is_recovering:
                roster.begin_recovery()
            if self.is_fetching and now > shown_at + _SECONDS_PER_NOTICE:
                shown_at = now
                is_behind = download.num_retries > num_retries
                self._report.show_fetched(
                    download.position.num_weights / len(download.model.weights), is_behind
                )
                num_retries = download.num_retries
            state = roster.reachable, download.has_caught_up, download.is_connected
            self._wait(
                lambda state=state: (
                    roster.can_switch  # type: ignore[misc]
                    or state != (roster.reachable, download.has_caught_up, download.is_connected)
                ),
                _POLL_SECONDS,
                is_member=False,
            )
        return True

    def catch_up(self, best: Version, holders: Sequence[str]) -> SharedModel | None:
        """Returns the fetched model if only the last rounds are missing, for which the members then wait."""
        if (download := self._download) is None or download.source not in holders:
            return None
        self._wait(lambda: download.is_at(best.tag) or not (download.has_caught_up and download.is_connected))
        if not download.is_at(best.tag):
            return None
        download.model.ledger = download.model.ledger._replace(version=best)
        self._channel.buffers = download.buffers
        self.elected = None
        self._report.lines.append("this host has received the model")
        return download.model

    def _replay(self, change: Change, model: SharedModel) -> None:
        rule = self._rule
        if change.fragment_index >= len(rule.fragments) or (change.bits and rule.format is None):
            raise BadMessageError("a round of other settings")
        self._link.follow_outer_step(is_scaled=change.is_scaled)
        self._link.use(change.bits)
        peers = Replay(change.num_hosts, change.messages)
        sent = rule.send(peers, "missed change", rule.fragments[change.fragment_index], None, 0.0)
        with rule.staging.aside():
            sent.handle.wait()
        rule.apply(sent, Gain(change.gain, change.num_steps, change.floor, change.is_plain), model)
        rule.staging.wait()


def _best_source(download: Download, sources: Sequence[str], speeds: Mapping[str, float]) -> str:
    """Returns a source to try, or else the fastest. A change loses what is on its way, so it must pay."""
    best = max(sources, key=lambda host: speeds.get(host, 0.0) * (2 if host == download.source else 1))
    model = download.model
    untried = [host for host in sources if host not in speeds]
    num_bytes = model.num_bytes - download.position.num_weights * model.bytes_per_weight
    # With no weight left, the host lacks an unknown number of rounds.
    is_long = (
        not num_bytes or num_bytes > speeds.get(best, 0.0) * _TRIALS_OF_LONG_TRANSFER * _SECONDS_PER_TRIAL
    )
    return untried[0] if untried and is_long and len(speeds) < _NUM_TRIALS else best
