"""Tells, once a run, of a rank that is much slower than the others, and how long those wait meanwhile.

Owns what a rank's steps have taken lately; ranks compare it at milestones, where they meet. Slow is who spends long on
a step's own work, or stands still; waiting for others is nobody's slowness. Times are the processor's: how long an
accelerator takes shows only where the processor waits for it.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.reporting.pending_losses import StepFacts

_LEAST_FACTOR, _LEAST_SECONDS = 1.5, 2.0
"""Of the others' time, and beyond it in all: less comes and goes by itself."""
_WINDOW_SECONDS = 60.0
"""After which a rank's time is measured anew, at the next milestone."""


@dataclass
class Pace:
    """A rank's steps of the last while."""

    host: str
    num_steps: int = 0
    own_seconds: float = 0.0
    """Loading, computing and updating."""
    blocked_seconds: float = 0.0
    """Waiting for other ranks."""

    def add(self, facts: StepFacts) -> None:
        """Counts a step."""
        self.num_steps += 1
        self.own_seconds += (
            facts["loading_seconds"] + facts["compute_seconds"] + facts["local_update_seconds"]
        )
        self.blocked_seconds += facts["blocked_seconds"]


class StragglerDetector:
    """One rank's part; the same calls on all ranks."""

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._has_begun = self._has_warned = False
        self._still_before = communicator.stood_still_seconds
        self._pace = Pace(socket.gethostname())

    def add(self, facts: StepFacts) -> None:
        """Counts a step, but not the first: a rank may compile in it, or read from a disk, what others find ready."""
        if self._has_begun:
            self._pace.add(facts)
        else:
            self._still_before = self._communicator.stood_still_seconds
        self._has_begun = True

    def look(self) -> str:
        """What there is to warn of, or "", the same on all ranks. Collective."""
        if self._has_warned or self._communicator.size == 1:
            return ""
        stood_still = self._communicator.stood_still_seconds - self._still_before
        own = self._pace.own_seconds + stood_still
        blocked = max(self._pace.blocked_seconds - stood_still, 0.0)
        paces = self._communicator.allgather(replace(self._pace, own_seconds=own, blocked_seconds=blocked))
        if max(pace.own_seconds + pace.blocked_seconds for pace in paces) > _WINDOW_SECONDS:
            self._pace = Pace(self._pace.host)
            self._still_before += stood_still
        warning = describe_straggler(paces)
        self._has_warned = bool(warning)
        return warning


def describe_straggler(paces: Sequence[Pace]) -> str:
    """The slowest of all ranks, two or more, in one line; "": it is not much slower than the others."""
    seconds = [pace.own_seconds / max(pace.num_steps, 1) for pace in paces]
    rank = max(range(len(paces)), key=seconds.__getitem__)
    slow, others = paces[rank], [pace for each, pace in enumerate(paces) if each != rank]
    usual = median(seconds[:rank] + seconds[rank + 1 :])
    if seconds[rank] < _LEAST_FACTOR * usual or (seconds[rank] - usual) * slow.num_steps < _LEAST_SECONDS:
        return ""
    blocked = sum(pace.blocked_seconds for pace in others)
    share = blocked / (blocked + sum(pace.own_seconds for pace in others) or 1.0)
    return (
        f"warning: rank {rank} on {slow.host} works {1e3 * seconds[rank]:.1f} ms on a step, the others "
        f"{1e3 * usual:.1f} ms; they wait for {100 * share:.0f} % of their time: see what else runs on that host"
    )
