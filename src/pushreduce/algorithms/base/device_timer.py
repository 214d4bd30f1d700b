"""Times the phases of a step on a GPU, without waiting for it.

The CPU runs ahead of a GPU, so its clock cannot tell waiting for the network from waiting for queued computation. An
event is therefore queued wherever a phase begins or ends. The time between two events is how long the GPU took to get
from one to the other. A wait thus counts only from the moment at which the GPU ran out of work.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial

import torch


class DeviceTimer:
    """Adds the duration of each phase to a counter, once the GPU has passed it. A nested phase pauses the outer one.

    Args:
        stats: the object whose attributes are the counters. A phase without an attribute counts only in `take_lap`.
    """

    def __init__(self, stats: object, device: torch.device) -> None:
        self._stats, self._device = stats, device
        self._phases: list[str] = []
        self._last: torch.cuda.Event | None = None
        self._pending: deque[tuple[torch.cuda.Event, Callable[[], None]]] = deque()
        self._lap: defaultdict[str, float] = defaultdict(float)

    def enter(self, counter: str) -> None:
        """Begins a phase on the current stream."""
        self._mark()
        self._phases.append(counter)

    def exit(self, *, has_failed: bool = False) -> None:
        """Ends the innermost phase. After an error it does not use the GPU, whose own error would hide that one."""
        if has_failed:
            self._phases.pop()
            return
        self._mark()
        self._phases.pop()
        if not self._phases:
            self.read()

    def take_lap(self, use: Callable[[dict[str, float]], None]) -> None:
        """Calls `use` with the seconds of each phase since the previous lap, as soon as they are known."""

        def hand_over() -> None:
            lap, self._lap = self._lap, defaultdict(float)
            use(lap)

        assert self._last is not None, "a lap needs at least one phase"
        self._pending.append((self._last, hand_over))

    def read(self, *, wait: bool = False) -> None:
        """Counts the phases that the GPU has passed. With `wait`, it waits for all that have ended on the CPU."""
        while self._pending:
            event, count = self._pending[0]
            if wait:
                event.synchronize()
            elif not event.query():
                return
            self._pending.popleft()
            count()

    def _mark(self) -> None:
        event = torch.cuda.Event(enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        if self._phases:
            assert self._last is not None
            self._pending.append((event, partial(self._count, self._phases[-1], self._last, event)))
        self._last = event

    def _count(self, counter: str, start: torch.cuda.Event, end: torch.cuda.Event) -> None:
        seconds = start.elapsed_time(end) / 1e3
        self._lap[counter] += seconds
        if hasattr(self._stats, counter):
            setattr(self._stats, counter, getattr(self._stats, counter) + seconds)
