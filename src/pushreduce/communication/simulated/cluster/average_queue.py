"""When averages of all ranks are done of which several are under way, for time lines without gradients.

As `transport.py` has it: Horovod's thread does one thing at a time, and whenever it is idle it averages all that all
ranks have posted by then, fused.
"""

from __future__ import annotations

from collections.abc import Callable


class AverageQueue:
    """Averages in the order in which they are posted.

    Args:
        average_seconds: of an average of so many bytes.
    """

    def __init__(self, average_seconds: Callable[[int], float]) -> None:
        self._average_seconds = average_seconds
        self._posted: list[tuple[float, int]] = []
        self._done: list[float] = []

    def __len__(self) -> int:
        """How many have been posted."""
        return len(self._posted)

    def post(self, seconds: float, num_bytes: int) -> None:
        """One more, posted by the last rank at `seconds`."""
        self._posted.append((seconds, num_bytes))

    def done_seconds(self, number: int) -> float:
        """When average `number` is done. What is posted before it begins must have been posted here."""
        while len(self._done) <= number:
            first = len(self._done)
            begin = max(self._posted[first][0], self._done[-1] if self._done else 0.0)
            last = first + 1
            # What ranks post because the one before is done comes too late for what begins then.
            while last < len(self._posted) and self._posted[last][0] < begin:
                last += 1
            num_bytes = sum(num_bytes for _, num_bytes in self._posted[first:last])
            done = begin + self._average_seconds(num_bytes)
            self._done += [done] * (last - first)
        return self._done[number]
