"""Passes a signal on to a script under `--ddp` as torchrun does, and gives all hosts' scripts time to handle it.

A script's handler may need the other ranks, for example to agree on the step at which they save. So no host stops its
script during that time.
"""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Sequence

from pushreduce.run.agent.rendezvous import HostStatus
from pushreduce.run.agent.script import Script

_SECONDS_TO_HANDLE = 30
"""The time for which torchrun waits before it kills a script."""
_SECONDS_TO_INFORM = 2.0
"""The longest wait for the other members to learn of a signal. It runs out only if a link is down."""
_SECONDS_TO_DELIVER = 2.0
"""The time for the last messages of a script that has ended in good order, which that news must not overtake."""


class SignalRelay:
    """Follows the first signal that any member of one worker group receives."""

    def __init__(self, script: Script, label: str) -> None:
        self._script = script
        self._label = label
        self.signalled_host = ""
        """The label of a member that has received a signal, if any."""
        self._received_at = math.inf
        self._earlier_copying_seconds = 0.0
        self._ended_at = math.inf
        self._has_passed_on = False

    def update(self, signals: Sequence[int], members: Sequence[HostStatus]) -> None:
        """Learns of a signal from this host's `signals` or from the other `members`, and passes on this host's."""
        if not self.signalled_host:
            # A script that has returned can handle no signal, and another host may still be saving the result.
            is_own = bool(signals) and not self._script.has_returned
            labels = [self._label] if is_own else [member.signalled_host for member in members]
            self.signalled_host = next(filter(None, labels), "")
            if not self.signalled_host:
                return
            self._script.notes.mark_signal()
        if not signals:
            return
        now = time.monotonic()
        if self._received_at == math.inf:
            self._received_at = now
            self._earlier_copying_seconds = self._script.copying_seconds
        if self._script.has_ended:
            self._ended_at = min(self._ended_at, now)
        # A rank that does not know of the signal would take the others' early end for a mistake of the script.
        are_informed = all(member.signalled_host or member.phase != "training" for member in members)
        is_overdue = now > self._received_at + _SECONDS_TO_INFORM
        if not self._has_passed_on and (are_informed or is_overdue):
            self._has_passed_on = True
            self._script.send_signal(signals[0])

    @property
    def is_waiting(self) -> bool:
        """Whether the script may be handling this host's signal, and has time left for that."""
        delay = _SECONDS_TO_DELIVER if self._script.has_finished else 0.0
        # A script that saves may be waiting for its checkpoint to reach the other hosts.
        seconds = _SECONDS_TO_HANDLE + self._script.copying_seconds - self._earlier_copying_seconds
        return time.monotonic() < min(self._received_at + seconds, self._ended_at + delay)


def line_about(signal_number: int) -> str:
    """Returns the line that tells the user what happens after a signal."""
    return (
        f"stopping. The script gets {signal.Signals(signal_number).name}, and {_SECONDS_TO_HANDLE} s to end. "
        "A second signal ends it at once"
    )
