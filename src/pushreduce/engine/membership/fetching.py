"""What a host does while it lacks the job's model: it stands aside, fetches a copy, and then takes that over."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from pushreduce import torch_private
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.streaming.fragment import Gain
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.interface.peer_messages import BadMessageError
from pushreduce.engine.membership.handover import Handover
from pushreduce.engine.membership.ledger import Version
from pushreduce.engine.membership.link_timer import LinkTimer
from pushreduce.engine.membership.members import Replay
from pushreduce.engine.membership.report import Report
from pushreduce.engine.membership.roster import Roster
from pushreduce.engine.membership.shared_model import SharedModel
from pushreduce.engine.membership.transfers import Change, Download, Position

_POLL_SECONDS, _SECONDS_FOR_SOURCE, _SECONDS_PER_NOTICE = 0.5, 5.0, 30.0
_SECONDS_PER_TRIAL, _NUM_TRIALS, _TRIALS_OF_LONG_TRANSFER = 4.0, 4, 4
"""A long transfer tries a few sources for that time each, because the slow link may be a source's."""


class Wait(Protocol):
    """Keeps the roster and the transfers going until a condition holds, and returns whether it does."""

    def __call__(
        self, condition: Callable[[], bool], seconds: float = ..., *, is_member: bool = ...
    ) -> bool: ...


class Fetcher:
    """The background thread uses it."""

    def __init__(
        self,
        network: HostNetwork,
        roster: Roster,
        handover: Handover,
        rule: StreamingLocalSGD,
        *,
        link: LinkTimer,
        report: Report,
        wait: Wait,
    ) -> None:
        self._network, self._roster, self._handover, self._rule = network, roster, handover, rule
        self._clock, self._link, self._report, self._wait = network.clock, link, report, wait
        self._download: Download | None = None
        """It is also kept while the host runs in a minority, which may have to continue from there."""
        self.used_at, self._num_downloads = 0.0, 0
        self.elected: Version | None = None
        """The version to which this host's has lost, while it fetches the model."""
        self.has_run = False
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
            own, state = self._handover.model, self._rule.new_outer_state()
            state.weights.copy_(own.weights)
            state.momentum.copy_(own.momentum)
            self._download = Download(SharedModel.of(state, own.ledger), self._handover.buffers, self._replay)
        self.used_at = self._clock.now()
        return self._download

    def forget_copy(self) -> None:
        if self._download is not None:
            self._download.close()
            self._download = self._roster.download = None
            torch_private.free_cached_pinned_memory()

    def stand_aside(self, best: Version, *, has_drifted: bool = False) -> None:
        handover, roster = self._handover, self._roster
        if self.elected is None:
            self.has_run = roster.is_running
        self.elected, self._report.hosts = best, []
        roster.stand_aside()
        roster.update()  # The others need not wait for the copy.
        (download := self.keep_copy()).close()
        if has_drifted:
            download.position = Position("", 0)
        with handover.lock:
            handover.is_ready, handover.offer = False, None
            self._rule.forget_rounds()
            handover.generation += 1

    def fetch(self, elected: Version) -> bool:
        """Returns True once this host has the model and a membership to enter, or False if its sources are gone."""
        roster, download, name = self._roster, self.keep_copy(), self._network.name
        own, seen_at, shown_at = self._handover.model.ledger.version, self._clock.now(), self._clock.now()
        num_restarts, connected_at, speeds = download.num_restarts, seen_at, dict[str, float]()
        while not roster.can_switch:
            now, running = self._clock.now(), {k: v.origin for k, v in roster.friends.items() if v.is_running}
            sources = [each for each, origin in running.items() if origin == elected.origin]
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
                    self._num_downloads, connected_at = self._num_downloads + 1, now
                    roster.download = source, f"{name} model {self._num_downloads}"
                    mesh = self._network.connect(roster.download[1], [source, name], is_for_model=True)
                    download.connect(source, mesh)
            seen_at = now if sources else seen_at
            # A host without any training must not start the job from zero, only because it is cut off.
            if now > seen_at + _SECONDS_FOR_SOURCE and (running or own.samples or not elected.samples):
                self.elected, roster.is_aside, self.used_at = None, False, now
                return False
            if download.has_caught_up:
                roster.is_aside = False
            elif not roster.is_aside:
                roster.stand_aside()
            if self.is_fetching and now > shown_at + _SECONDS_PER_NOTICE:
                shown_at, is_behind = now, download.num_restarts > num_restarts
                self._report.show_fetched(
                    download.position.num_weights / len(download.model.weights), is_behind
                )
                num_restarts = download.num_restarts
            state = roster.friends, download.has_caught_up, download.is_connected
            self._wait(
                lambda state=state: (
                    roster.can_switch  # type: ignore[misc]
                    or state != (roster.friends, download.has_caught_up, download.is_connected)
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
        self._handover.buffers, self.elected = download.buffers, None
        self._report.lines.append("this host has received the model")
        return download.model

    def _replay(self, change: Change, model: SharedModel) -> None:
        rule = self._rule
        if change.part >= len(rule.fragments) or (change.bits and rule.format is None):
            raise BadMessageError("a round of other settings")
        self._link.use(change.bits)
        peers = Replay(change.num_hosts, change.messages)
        sent = rule.send(peers, "missed change", rule.fragments[change.part], None, 0.0)
        with rule.staging.aside():
            sent.handle.wait()
        rule.apply(sent, Gain(change.gain, change.num_steps, change.floor, change.is_plain), model)
        rule.staging.wait()


def _best_source(download: Download, sources: Sequence[str], speeds: Mapping[str, float]) -> str:
    """Returns a source to try, or else the fastest. A change loses what is on its way, so it must pay."""
    best = max(sources, key=lambda each: speeds.get(each, 0.0) * (1 + (each == download.source)))
    model, untried = download.model, [each for each in sources if each not in speeds]
    num_bytes = model.num_bytes - download.position.num_weights * model.bytes_per_weight
    # With no weight left, the host lacks an unknown number of rounds.
    is_long = (
        not num_bytes or num_bytes > speeds.get(best, 0.0) * _TRIALS_OF_LONG_TRANSFER * _SECONDS_PER_TRIAL
    )
    return untried[0] if untried and is_long and len(speeds) < _NUM_TRIALS else best
