"""Warns once per run about a rank that is much slower than the others, and says how long they wait.

Each rank measures its recent steps, and rank 0 compares their times at evaluations. A rank's time includes its own
work and any period in which its process was stalled, but not waiting for other ranks. On a GPU, the times are the
GPU's own (see `compute/step_times.py`).
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.reporting.pending_losses import StepFacts

_MIN_FACTOR, _MIN_EXTRA_SECONDS = 1.5, 2.0
"""A straggler takes at least this multiple of the others' step time, and this many extra seconds in total. Smaller
differences are usually transient.
"""
_WINDOW_SECONDS = 60.0
"""After this much time, the measurement restarts at the next evaluation."""


@dataclass
class Pace:
    """The timings of a rank's recent steps."""

    host: str
    num_steps: int = 0
    own_seconds: float = 0.0
    """The time spent loading data, computing and updating the parameters."""
    blocked_seconds: float = 0.0
    """The time spent waiting for other ranks."""

    def add(self, facts: StepFacts) -> None:
        """Adds the timings of a step."""
        self.num_steps += 1
        self.own_seconds += (
            facts["loading_seconds"] + facts["compute_seconds"] + facts["local_update_seconds"]
        )
        self.blocked_seconds += facts["blocked_seconds"]


class PaceMeter:
    """Measures this rank's recent steps."""

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._has_begun = False
        self._stalled_before = communicator.stood_still_seconds
        self._pace = Pace(socket.gethostname())

    def add(self, facts: StepFacts) -> None:
        """Adds a step. The first is ignored, because only some ranks may have to compile or read from disk in it."""
        if self._has_begun:
            self._pace.add(facts)
        else:
            self._stalled_before = self._communicator.stood_still_seconds
        self._has_begun = True

    def read(self) -> Pace:
        """Returns the timings so far, and begins anew if they cover enough time."""
        stalled = self._communicator.stood_still_seconds - self._stalled_before
        own = self._pace.own_seconds + stalled
        blocked = max(self._pace.blocked_seconds - stalled, 0.0)
        pace = replace(self._pace, own_seconds=own, blocked_seconds=blocked)
        if own + blocked > _WINDOW_SECONDS:
            self._pace = Pace(pace.host)
            self._stalled_before += stalled
        return pace


def describe_straggler(paces: Sequence[Pace]) -> str:
    """Returns a one-line warning about the slowest of two or more ranks, or "" if it is not much slower."""
    seconds = [pace.own_seconds / max(pace.num_steps, 1) for pace in paces]
    rank = max(range(len(paces)), key=seconds.__getitem__)
    slow = paces[rank]
    others = [pace for other, pace in enumerate(paces) if other != rank]
    usual = median(seconds[:rank] + seconds[rank + 1 :])
    if seconds[rank] < _MIN_FACTOR * usual or (seconds[rank] - usual) * slow.num_steps < _MIN_EXTRA_SECONDS:
        return ""
    blocked = sum(pace.blocked_seconds for pace in others)
    share = blocked / (blocked + sum(pace.own_seconds for pace in others) or 1.0)
    return (
        f"warning: rank {rank} on {slow.host} takes {1e3 * seconds[rank]:.1f} ms per step, while the other ranks take "
        f"{1e3 * usual:.1f} ms and spend {100 * share:.0f} % of their time waiting: check what else runs on that host, "
        "or divide the batches by speed with --algorithm auto and a --global-batch-size"
    )
