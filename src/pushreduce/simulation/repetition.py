"""How often something is timed, and at which sizes, within a budget of time: the same on all ranks.

Owns warm-ups, repetitions, and where a ladder of sizes ends. What is timed is `measurement.py`'s.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.simulation.calibration import Kind

T = TypeVar("T")

READY_SECONDS = 5e-3
"""After a barrier, which ranks leave up to a millisecond apart: until all of them wait for what comes."""
_ALWAYS_BYTES = 1 << 20
"""Sizes up to this one are measured even where the budget is too small for them."""
_NUM_REPETITIONS = (5, 25)
_NUM_WARM_UPS = 2  # the first of a name are negotiated in full; every slot and buffer must have been touched
_SHARES: dict[Kind, float] = {
    "message": 0.1,
    "sum": 0.02,
    "average": 0.35,
    "put": 0.3,
    "in-host sum": 0.03,
}
"""Of the budget."""


class Repetition:
    """One rank's part; every method is collective.

    Args:
        budget_seconds: of all measurements together, roughly.
        say: told what comes next, on every rank.
    """

    def __init__(
        self, communicator: Communicator, *, budget_seconds: float, say: Callable[[str], None]
    ) -> None:
        self._communicator, self._budget_seconds, self._say = communicator, budget_seconds, say

    def ladder(self, kind: Kind, sizes: Sequence[int]) -> Iterator[int]:
        """The sizes in turn, smallest first, as far as the budget of this kind reaches."""
        self.start(kind)
        for index, num_bytes in enumerate(sizes):
            self._num_sizes_left = len(sizes) - index
            if num_bytes > _ALWAYS_BYTES:
                growth = num_bytes / sizes[index - 1]
                fewest_seconds = (_NUM_WARM_UPS + _NUM_REPETITIONS[0]) * growth * self._repetition_seconds
                if self._told_by_root(self._seconds_left() < fewest_seconds):
                    return
            self._say(f"{kind}s of {format_bytes(num_bytes)}")
            yield num_bytes

    def start(self, kind: Kind) -> None:
        """Lets the budget of this kind begin to run; `ladder` does so itself."""
        self._deadline = self._communicator.clock.now() + _SHARES[kind] * self._budget_seconds
        self._num_sizes_left = 1
        self._repetition_seconds = 0.0

    def _seconds_left(self) -> float:
        return self._deadline - self._communicator.clock.now()

    def repeat(self, one: Callable[[int], T | None]) -> list[T]:
        """What `one(0)`, `one(1)`, ... bring on all ranks, but None; the first ones, warming up, are left out."""
        clock = self._communicator.clock
        for repetition in range(_NUM_WARM_UPS):
            one(repetition)
        start = clock.now()
        found = [one(_NUM_WARM_UPS)]
        self._repetition_seconds = clock.now() - start
        fewest, most = _NUM_REPETITIONS
        affordable = self._seconds_left() / self._num_sizes_left / max(self._repetition_seconds, 1e-9)
        num_repetitions = self._told_by_root(int(min(most, max(fewest, affordable))))
        found += [one(_NUM_WARM_UPS + repetition) for repetition in range(1, num_repetitions)]
        return [each for rank in self._communicator.allgather(found) for each in rank if each is not None]

    def _told_by_root(self, value: T) -> T:
        """Rank 0's `value`: ranks whose clocks say different things must go on alike."""
        return self._communicator.allgather(value)[0]


def format_bytes(num_bytes: int) -> str:
    """In the largest binary unit that leaves a whole number."""
    for unit, power in (("MiB", 20), ("KiB", 10)):
        if num_bytes >= 1 << power:
            return f"{num_bytes / (1 << power):.4g} {unit}"
    return f"{num_bytes} B"
