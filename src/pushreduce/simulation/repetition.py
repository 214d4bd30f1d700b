"""Decides how often each operation is timed and up to which size, within a time budget and identically on all ranks.

This module handles the warm-up calls and the repetitions. The timed operations are in `measurement.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.simulation.calibration import Kind

T = TypeVar("T")

READY_SECONDS = 5e-3
"""The pause after a barrier until all ranks are ready to receive. Ranks leave a barrier up to a millisecond apart."""
_ALWAYS_MEASURED_BYTES = 1 << 20
"""Sizes up to this one are measured even if the budget is too small for them."""
_NUM_REPETITIONS = (5, 25)
_NUM_SLOW_REPETITIONS, _SLOW_SECONDS = 3, 0.2
"""An operation that takes this long, as on a distant link, varies little and needs fewer repetitions."""
# The first all-reduces under a new name need a full negotiation, and every slot and buffer must be touched once.
_NUM_WARM_UPS = 2
_SHARES: dict[Kind, float] = {
    "message": 0.1,
    "sum": 0.02,
    "average": 0.35,
    "put": 0.3,
    "in-host sum": 0.03,
}
"""The fraction of the time budget for each kind of measurement."""


class Repetition:
    """One rank's schedule of repeated measurements. Every method is collective.

    Args:
        budget_seconds: The approximate total time for all measurements.
        say: A progress callback, which is called on every rank with the name of the next measurement.
    """

    def __init__(
        self, communicator: Communicator, *, budget_seconds: float, say: Callable[[str], None]
    ) -> None:
        self._communicator, self._budget_seconds, self._say = communicator, budget_seconds, say

    def ladder(self, kind: Kind, sizes: Sequence[int]) -> Iterator[int]:
        """Yields the sizes in ascending order until the budget for this kind of measurement runs out."""
        self.start(kind)
        fixed_seconds = 0.0
        for index, num_bytes in enumerate(sizes):
            self._num_sizes_left = len(sizes) - index
            if num_bytes > _ALWAYS_MEASURED_BYTES:
                growth = num_bytes / sizes[index - 1]
                # The time of the smallest size is mostly round trips, which do not grow with the size.
                seconds = fixed_seconds + growth * max(0.0, self._repetition_seconds - fixed_seconds)
                if self._from_rank_0(self._seconds_left() < (_NUM_WARM_UPS + _fewest(seconds)) * seconds):
                    return
            self._say(f"{kind}s of {format_bytes(num_bytes)}")
            yield num_bytes
            if index == 0:
                fixed_seconds = self._repetition_seconds

    def start(self, kind: Kind) -> None:
        """Starts the budget for this kind of measurement. `ladder` calls this itself."""
        self._deadline = self._communicator.clock.now() + _SHARES[kind] * self._budget_seconds
        self._num_sizes_left = 1
        self._repetition_seconds = 0.0

    def _seconds_left(self) -> float:
        return self._deadline - self._communicator.clock.now()

    def repeat(self, one: Callable[[int], T | None]) -> list[T]:
        """Calls `one(0)`, `one(1)`, ...

        and returns the results of all ranks, without the warm-up calls and None values.
        """
        clock = self._communicator.clock
        for repetition in range(_NUM_WARM_UPS):
            one(repetition)
        start = clock.now()
        found = [one(_NUM_WARM_UPS)]
        self._repetition_seconds = clock.now() - start
        fewest, most = _fewest(self._repetition_seconds), _NUM_REPETITIONS[1]
        affordable = self._seconds_left() / self._num_sizes_left / max(self._repetition_seconds, 1e-9)
        num_repetitions = self._from_rank_0(int(min(most, max(fewest, affordable))))
        found += [one(_NUM_WARM_UPS + repetition) for repetition in range(1, num_repetitions)]
        return [each for rank in self._communicator.allgather(found) for each in rank if each is not None]

    def _from_rank_0(self, value: T) -> T:
        """Returns rank 0's `value`, so that all ranks make the same decision even if their clocks disagree."""
        return self._communicator.allgather(value)[0]


def _fewest(seconds: float) -> int:
    """Returns the smallest number of repetitions of an operation that takes `seconds`."""
    return _NUM_SLOW_REPETITIONS if seconds > _SLOW_SECONDS else _NUM_REPETITIONS[0]


def format_bytes(num_bytes: int) -> str:
    """Formats a size in the largest of the units B, KiB and MiB in which it is at least 1."""
    for unit, power in (("MiB", 20), ("KiB", 10)):
        if num_bytes >= 1 << power:
            return f"{num_bytes / (1 << power):.4g} {unit}"
    return f"{num_bytes} B"
