"""Computes when all-reduces finish if several are in flight, for cost models.

It follows the same rule as `transport.py`. Horovod's background thread runs one operation at a time, and whenever it is
idle, it fuses everything that all ranks have posted into one all-reduce.
"""

from __future__ import annotations

from collections.abc import Callable


class AverageQueue:
    """A queue of all-reduces in the order in which they are posted.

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
