"""The queues of events and of all-reduces with which cost models advance virtual time."""

from __future__ import annotations

import gc
import heapq
from collections.abc import Callable, Sequence
from functools import partial


class EventQueue:
    """Runs actions in the order of their virtual time. Simultaneous ones run in the order in which they were added.

    Simulated ranks, which can block, use `simulated/scheduler.py` instead. That module needs torch.
    """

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

    def run_workers(self, first_seconds: Sequence[float], computed: Callable[[int], None]) -> None:
        """Calls `computed` with each rank when it has computed its first step, and runs all actions that follow."""
        for rank, seconds in enumerate(first_seconds):
            self.at(seconds, partial(computed, rank))
        # The events create no reference cycles, and garbage collection takes a tenth of the time.
        gc.disable()
        try:
            self.run()
        finally:
            gc.enable()


class AverageQueue:
    """A queue of all-reduces in the order in which they are posted.

    It follows the same rule as `transport.py`. Horovod's background thread runs one operation at a time, and whenever
    it is idle, it fuses everything that all ranks have posted into one all-reduce.

    Args:
        average_seconds: returns the duration of an all-reduce of a given number of bytes.
    """

    def __init__(self, average_seconds: Callable[[int], float]) -> None:
        self._average_seconds = average_seconds
        self._posted: list[tuple[float, int]] = []
        self._done: list[float] = []

    def __len__(self) -> int:
        """Returns the number of all-reduces posted so far."""
        return len(self._posted)

    def post(self, seconds: float, num_bytes: int) -> None:
        """Adds an all-reduce that the last rank posts at time `seconds`."""
        self._posted.append((seconds, num_bytes))

    def done_seconds(self, number: int) -> float:
        """Returns when all-reduce `number` finishes. Everything posted before it starts must be in the queue."""
        while len(self._done) <= number:
            first = len(self._done)
            begin = max(self._posted[first][0], self._done[-1] if self._done else 0.0)
            last = first + 1
            # An all-reduce posted in response to the previous one's end is too late to be fused with this one.
            while last < len(self._posted) and self._posted[last][0] < begin:
                last += 1
            num_bytes = sum(num_bytes for _, num_bytes in self._posted[first:last])
            done = begin + self._average_seconds(num_bytes)
            self._done += [done] * (last - first)
        return self._done[number]
