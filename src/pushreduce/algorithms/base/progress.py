"""How far a run is, and what a rank has spent on it: the numbers that every algorithm keeps."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from pushreduce.algorithms.base.phases import phase
from pushreduce.algorithms.base.spec import Quantity
from pushreduce.communication.interface.communicator import Clock


@dataclass
class Progress:
    """How far the whole run is, as this rank knows it."""

    size: int
    """Number of workers."""
    agreed_samples: int = 0
    """Global samples that all ranks have agreed on."""
    own_samples: int = 0
    """This worker's samples that the agreed ones do not contain yet."""
    stop_requested: bool = False
    """At least one rank wants the run to stop. The same on all ranks after `finish()`."""
    share: float | None = None
    """Of all samples, those that this worker is to have; None: all workers have equal shares."""

    @property
    def samples(self) -> int:
        """Global samples: agreed + own since then / share. Exact with one worker, and after `finish()`."""
        since = self.size * self.own_samples if self.share is None else round(self.own_samples / self.share)
        return self.agreed_samples + since


@dataclass
class Stats:
    """Cumulative counters of one rank since the algorithm was made."""

    bytes_sent: int = 0
    """Payload handed to the communicator (not the bytes on the wire)."""
    messages: int = 0
    local_update_seconds: float = 0.0
    """In the optimizer's own step, clipping included."""
    communication_seconds: float = 0.0
    """Copying, posting and applying: work for communication that is not waiting."""
    blocked_seconds: float = 0.0
    """Waiting for other ranks."""
    counters: Counter[str] = field(default_factory=Counter)
    """What else the algorithm counts, by the names that its room declares (`spec.Quantity`)."""
    distributions: dict[str, Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    """Likewise: a whole number -> how often it came."""
    gauges: dict[str, float] = field(default_factory=dict)
    """Likewise: the newest value."""

    def shown(self, quantities: Sequence[Quantity]) -> dict[str, Any]:
        """The values of what a room declares, as JSON can hold them; None: a gauge without a value yet."""
        read: dict[str, Callable[[str], Any]] = {
            "counter": lambda name: self.counters[name],
            "distribution": lambda name: dict(self.distributions[name]),
            "gauge": self.gauges.get,
        }
        return {each.name: read[each.kind](each.name) for each in quantities}


class Timed:
    """Context manager that adds the time inside to a counter; a generator's would cost a small model's step more.

    In a profiler's trace what is inside is called by the counter, as "local_update", "communication" or "blocked".
    """

    __slots__ = ("_clock", "_counter", "_phase", "_start", "_stats")

    def __init__(self, stats: Stats, counter: str, clock: Clock) -> None:
        self._stats, self._counter, self._clock = stats, counter, clock

    def __enter__(self) -> None:
        self._phase = phase(self._counter.removesuffix("_seconds"))
        self._phase.__enter__()
        self._start = self._clock.now()

    def __exit__(self, *_error: object) -> None:
        seconds = getattr(self._stats, self._counter) + self._clock.now() - self._start
        setattr(self._stats, self._counter, seconds)
        self._phase.__exit__(None, None, None)
