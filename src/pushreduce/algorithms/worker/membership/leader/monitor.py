"""The notices, errors and time limits of a host that depends on the others."""

from __future__ import annotations

from collections.abc import Callable

from pushreduce.algorithms.worker.membership.channel import Channel
from pushreduce.algorithms.worker.membership.rounds import Rounds
from pushreduce.communication.interface.errors import JoinError
from pushreduce.communication.interface.host_network import HostNetwork

POLL_SECONDS = 0.1
_SECONDS_BEFORE_NOTICE = 15.0
_SECONDS_FOR_LATECOMER = 60.0


class Monitor:
    """The observer of the background thread. It tells the user why the host waits, and ends hopeless waits.

    Args:
        time_limit_seconds: how long the host waits while it is in no membership, or 0 for no limit.
    """

    def __init__(
        self,
        network: HostNetwork,
        channel: Channel,
        rounds: Rounds,
        announce: Callable[[str], object],
        time_limit_seconds: float,
    ) -> None:
        self._network = network
        self._clock = network.clock
        self._channel = channel
        self._rounds = rounds
        self._announce = announce
        self._time_limit_seconds = time_limit_seconds
        self._seconds_alone = 0.0
        self._has_announced_difference = False
        self._has_announced_end = False
        self._has_announced_split = False

    def check(self) -> None:
        """Shows the background thread's messages, and raises its error or the other hosts' refusal."""
        lines = self._rounds.report.lines
        while lines:
            self._announce(lines.popleft())
        if self._network.refusal:
            raise JoinError(self._network.refusal)
        if self._channel.error is not None:
            raise self._channel.error

    def count_wait(self, seconds: float) -> None:
        """Counts a wait, and raises JoinError if the host has been in no membership for too long."""
        roster = self._rounds.roster
        if roster.mesh is not None or self._rounds.recovery.is_fetching:
            self._seconds_alone = 0.0
            return
        before = self._seconds_alone
        self._seconds_alone += seconds
        is_news = self._seconds_alone and self._network.difference and not self._has_announced_difference
        if is_news or before < _SECONDS_BEFORE_NOTICE <= self._seconds_alone:
            self._has_announced_difference = bool(self._network.difference)
            self._announce(f"this host is waiting, because {roster.reason_for_waiting()}")
        if 0 < self._time_limit_seconds < self._seconds_alone:
            raise JoinError(
                f"this host has waited for {self._time_limit_seconds:g} s, because {roster.reason_for_waiting()}"
            )

    def announce_end(self, idle_since: float) -> None:
        """Explains a long wait at the end of the run, once."""
        if self._clock.now() > idle_since + _SECONDS_BEFORE_NOTICE and not self._has_announced_end:
            self._has_announced_end = True
            self._announce("this host has no batch left, and waits for the last steps and rounds of the job")

    def announce_split(self) -> None:
        """Warns once if hosts have fallen silent for good."""
        split = self._rounds.report.split(self._channel.model.ledger.version)
        if split and not self._has_announced_split:
            self._has_announced_split = True
            self._announce(f"warning: {split}")

    def await_latecomers(self, must_stop: Callable[[], bool]) -> None:
        """Waits until all reachable hosts have the final model, or have stopped fetching it."""
        roster = self._rounds.roster
        announced: set[str] = set()
        served_at = self._clock.now()
        while not (self._channel.error or self._network.refusal or must_stop()):
            late = {
                status.label
                for name, status in roster.reachable.items()
                if not (name in self._rounds.last_members or status.is_finished)
            }
            if not late and (roster.is_running or roster.is_recovering):
                return
            if roster.asked_for_model():
                served_at = self._clock.now()
            if self._clock.now() > served_at + _SECONDS_FOR_LATECOMER:
                self._announce("this host leaves, because no other host has fetched the model for a minute")
                return
            for label in sorted(late - announced):
                self._announce(f"this host stays until {label} has the final model")
            announced |= late
            self._clock.sleep(POLL_SECONDS)
