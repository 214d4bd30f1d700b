"""The progress of a run and the statistics of a rank, which every algorithm keeps, and the timers of a step's phases.

The CPU runs ahead of a GPU, so its clock cannot tell waiting for the network from waiting for queued computation. An
event is therefore queued wherever a phase begins or ends. The time between two events is how long the GPU took to get
from one to the other. A wait thus counts only from the moment at which the GPU ran out of work.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.profiler import record_function

from pushreduce import torch_private
from pushreduce.algorithms.base.spec import Quantity
from pushreduce.communication.interface.clock import Clock

_UNNAMED: AbstractContextManager[object] = nullcontext()


@dataclass
class Progress:
    """The progress of the whole run, as far as this rank knows it."""

    size: int
    """The number of workers."""
    agreed_samples: int = 0
    """The global number of samples on which all ranks have agreed."""
    own_samples: int = 0
    """The number of this worker's samples that `agreed_samples` does not include yet."""
    stop_requested: bool = False
    """Whether any rank wants the run to stop. It is the same on all ranks after `finish()`."""
    share: float | None = None
    """This worker's expected share of all samples. If it is None, all workers have equal shares."""

    @property
    def samples(self) -> int:
        """The estimate `agreed_samples + own_samples / share`. It is exact with one worker, and after `finish()`."""
        since = self.size * self.own_samples if self.share is None else round(self.own_samples / self.share)
        return self.agreed_samples + since


@dataclass
class Stats:
    """The cumulative counters of one rank since the algorithm was created.

    On a GPU, the times are the GPU's own (see `DeviceTimer`). They and the gauges lag by a step or two, and are
    complete after `finish()`.
    """

    bytes_sent: int = 0
    """The payload bytes passed to the communicator. To compare algorithms, use `bytes_on_wire`."""
    messages: int = 0
    local_update_seconds: float = 0.0
    """The time spent in the optimizer's step, including clipping."""
    communication_seconds: float = 0.0
    """The time spent copying, sending and applying messages. It excludes waiting."""
    blocked_seconds: float = 0.0
    """The time spent waiting for other ranks. On a GPU, it is the time for which that waiting left the GPU idle."""
    counters: Counter[str] = field(default_factory=Counter)
    """The algorithm's own counters, under the names that its spec declares (see `Quantity`)."""
    distributions: dict[str, Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    """The algorithm's own histograms. Each maps an integer to the number of its occurrences."""
    gauges: dict[str, float] = field(default_factory=dict)
    """The latest values of the algorithm's own gauges."""
    bytes_on_wire: int = 0
    """The bytes that this rank's averages, mailboxes and locked vectors have moved between ranks.

    The communicator counts them, and each step and `finish()` adds what is new. An average counts as a ring all-reduce,
    or as an all-gather if its format is gathered. Reading another rank's vector counts for the reader. If hosts are
    workers, the leader counts for its host. Evaluations, broadcasts and the backend's control messages are left out.
    """

    def add_totals(self, earlier: Stats) -> None:
        """Adds the totals that all algorithms have, from one that this algorithm has replaced."""
        for name, value in vars(earlier).items():
            if isinstance(value, int | float):
                setattr(self, name, getattr(self, name) + value)

    def shown(self, quantities: Sequence[Quantity]) -> dict[str, Any]:
        """Returns the JSON-serialisable values of `quantities`. A gauge that has no value yet gives None."""
        read: dict[str, Callable[[str], Any]] = {
            "counter": lambda name: self.counters[name],
            "distribution": lambda name: dict(self.distributions[name]),
            "gauge": self.gauges.get,
        }
        return {quantity.name: read[quantity.kind](quantity.name) for quantity in quantities}


class Timed:
    """A context manager that adds its duration to a counter.

    It is a class because a generator-based context manager would slow a small model's step more. A profiler's trace
    shows it under the counter's name: "local_update", "communication" or "blocked".

    Args:
        device_timer: the timer that replaces `clock` on a GPU.
    """

    __slots__ = ("_clock", "_counter", "_device_timer", "_phase", "_start", "_stats")

    def __init__(
        self, stats: Stats, counter: str, clock: Clock, device_timer: DeviceTimer | None = None
    ) -> None:
        self._stats = stats
        self._counter = counter
        self._clock = clock
        self._device_timer = device_timer

    def __enter__(self) -> None:
        self._phase = phase(self._counter.removesuffix("_seconds"))
        self._phase.__enter__()
        if self._device_timer is None:
            self._start = self._clock.now()
        else:
            self._device_timer.enter(self._counter)

    def __exit__(self, *_error: object) -> None:
        if self._device_timer is None:
            seconds = getattr(self._stats, self._counter) + self._clock.now() - self._start
            setattr(self._stats, self._counter, seconds)
        else:
            self._device_timer.exit(has_failed=_error[0] is not None)
        self._phase.__exit__(None, None, None)


def phase(name: str) -> AbstractContextManager[object]:
    """Returns a context that appears as `name` in the trace of any torch profiler. Without one, it costs 0.1 us."""
    return record_function(name) if torch_private.is_profiling() else _UNNAMED


class DeviceTimer:
    """Adds the duration of each phase to a counter, once the GPU has passed it. A nested phase pauses the outer one.

    It stands still while a CUDA graph is captured: the graph's events cannot be timed, and a query would invalidate it.

    Args:
        stats: the object whose attributes are the counters. A phase without an attribute counts only in `take_lap`.
    """

    def __init__(self, stats: object, device: torch.device) -> None:
        self._stats = stats
        self._device = device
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
            lap = self._lap
            self._lap = defaultdict(float)
            use(lap)

        if torch.cuda.is_current_stream_capturing():
            return
        assert self._last is not None, "a lap needs at least one phase"
        self._pending.append((self._last, hand_over))

    def read(self, *, wait: bool = False) -> None:
        """Counts the phases that the GPU has passed. With `wait`, it waits for all that have ended on the CPU."""
        while self._pending and not torch.cuda.is_current_stream_capturing():
            event, count = self._pending[0]
            if wait:
                event.synchronize()
            elif not event.query():
                return
            self._pending.popleft()
            count()

    def _mark(self) -> None:
        if torch.cuda.is_current_stream_capturing():
            return
        event = torch.cuda.Event(enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        if self._phases and self._last is not None:
            self._pending.append((event, partial(self._count, self._phases[-1], self._last, event)))
        self._last = event

    def _count(self, counter: str, start: torch.cuda.Event, end: torch.cuda.Event) -> None:
        seconds = start.elapsed_time(end) / 1e3
        self._lap[counter] += seconds
        if hasattr(self._stats, counter):
            setattr(self._stats, counter, getattr(self._stats, counter) + seconds)
