"""The batches that have been assigned to one rank, for workers that share the data at their own pace.

All ranks number the batches of the same endless sequence of epochs. The workers' messages ask for further numbers, and
every worker computes the same assignment from them (`streaming/own_pace.py`). Numbers change hands only after a drain.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import chain
from statistics import median_low
from typing import Protocol

from pushreduce.communication.interface.communicator import Communicator

_NUM_ASSIGNED_AT_FIRST = 4
_NUM_RECENT_STEPS = 5


def interleave[Taker: (int, str)](
    numbers: Iterable[int], turns: Mapping[Taker, range]
) -> dict[Taker, list[int]]:
    """Gives each taker one of the first numbers for each of its turns, spread evenly among those of the others.

    The takers then use their batches at about the same time, if their turns are in proportion to their speeds. Turns
    that start above 0 stand for a taker that has had the earlier ones.
    """
    places = sorted(((index + 0.5) / its.stop, taker) for taker, its in turns.items() for index in its)
    assigned: dict[Taker, list[int]] = {taker: [] for taker in turns}
    for (_, taker), number in zip(places, numbers, strict=False):
        assigned[taker].append(number)
    return assigned


class Claimant(Protocol):
    """The side of a worker's queue that an algorithm uses."""

    @property
    def end(self) -> int:
        """The first number that has not been assigned to any worker."""

    def num_wanted(self, num_steps: float) -> int:
        """Returns how many further batches the worker needs in order to have enough for that many steps."""

    def receive(self, numbers: range, end: int) -> None:
        """Adds this worker's part of an assignment, which may be empty, and moves `end`."""


class BatchQueue:
    """One rank's numbers, in ascending order. It outlives the algorithms that fill it."""

    def __init__(self, rank: int, size: int) -> None:
        self.end = _NUM_ASSIGNED_AT_FIRST * size
        self.numbers = deque(range(rank, self.end, size))
        self._lowest: float = 0
        """The lowest batch number that this rank may still be given, because it has moved past all lower ones."""
        self.num_steps = self._num_drawn = 0  # The second is since the last step.
        self._drawn_by_step: deque[int] = deque([1], maxlen=_NUM_RECENT_STEPS)

    @property
    def next_number(self) -> int:
        """The number that `draw` will return, or a lower bound for it if the queue is empty."""
        return self.numbers[0] if self.numbers else self.end

    def has_batch(self, before: float) -> bool:
        """Returns whether this rank has a number below `before`."""
        return bool(self.numbers) and self.numbers[0] < before

    def awaits_assignment(self, before: float) -> bool:
        """Returns whether this rank has no number below `before`, but may still be assigned one."""
        return not self.numbers and self.end < before

    def draw(self) -> int:
        self._num_drawn += 1
        self._lowest = self.numbers[0] + 1
        return self.numbers.popleft()

    def mark_used(self, number: int) -> None:
        """Records that the current step trains on a batch. Only a job whose hosts may be lost needs to know."""

    def move_past(self, end: float) -> None:
        """Records that this rank has no further batch below `end`, and that its caller has acted on that."""
        self._lowest = max(self._lowest, end)

    def reassign(self, ranks: Communicator) -> None:
        """Spreads each rank's numbers evenly among the others', and keeps their count. It is collective.

        A rank that trains on while others wait in a drain takes a run of consecutive numbers. The others would wait for
        it again when it gets to them, so that an imbalance would never fade.
        """
        lowest, queues = zip(*ranks.allgather((self._lowest, list(self.numbers))), strict=True)
        first = max(lowest)
        turns = {rank: range(bisect_left(queue, first), len(queue)) for rank, queue in enumerate(queues)}
        assigned = interleave(sorted(number for number in chain(*queues) if number >= first), turns)[
            ranks.rank
        ]
        self.numbers = deque([*(number for number in self.numbers if number < first), *assigned])

    def count_step(self) -> None:
        """Records a step, which may have accumulated the gradients of several batches."""
        self._drawn_by_step.append(self._num_drawn)
        self.num_steps += 1
        self._num_drawn = 0

    def batches_in(self, num_steps: float) -> float:
        return num_steps * max(median_low(self._drawn_by_step), 1)

    def num_wanted(self, num_steps: float) -> int:
        wanted = math.ceil(self.batches_in(num_steps)) - len(self.numbers)
        # A loader that prefetches empties the queue without any step. Doubling finds out how much it needs.
        return max(wanted, 0 if self.numbers else max(self._num_drawn, 1))

    def receive(self, numbers: range, end: int) -> None:
        self.numbers.extend(numbers)
        self.end = end
