"""A discrete-event queue in virtual time, for cost models that compute no gradients.

Simulated ranks, which can block, use `simulated/scheduler.py` instead. That module needs torch.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable


class EventQueue:
    """Runs actions in the order of their virtual time. Simultaneous ones run in the order in which they were added."""

    def __init__(self) -> None:
        self._now = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._num_events = 0

    def now(self) -> float:
        """Returns the virtual time in seconds since the start."""
        return self._now

    def at(self, time_seconds: float, action: Callable[[], None]) -> None:
        """Schedules `action` for a time that is not in the past."""
        assert time_seconds >= self._now, f"{time_seconds} s is in the past: the time is {self._now} s"
        self._num_events += 1
        heapq.heappush(self._events, (time_seconds, self._num_events, action))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedules `action` for `seconds` from now."""
        self.at(self._now + seconds, action)

    def run(self) -> None:
        """Runs all actions, including those that they schedule, until none is left."""
        events = self._events
        while events:
            self._now, _, action = heapq.heappop(events)
            action()
