"""Waiting as a value: what an algorithm waits for, so that whoever runs it may have several wait at once.

A method that waits is a generator, which yields a `Wait` wherever it cannot go on. Owns only the running of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple, TypeVar

from pushreduce.communication.interface.communicator import Communicator

T = TypeVar("T")


class Wait(NamedTuple):
    """To go on when `condition()` is true, or the time is over; sent back is whether it is true."""

    condition: Callable[[], bool]
    timeout_seconds: float = math.inf


Waits = Generator[Wait, bool, T]


class Questions:
    """When one who waits asks again: the longer it has waited the more rarely, by a tenth of that time.

    Args:
        begin_seconds: of the wait, and when the first is due; infinite: none is.
        shortest_seconds: between two.
    """

    def __init__(self, begin_seconds: float, shortest_seconds: float = 0.0) -> None:
        self._begin_seconds, self._shortest_seconds = begin_seconds, shortest_seconds
        self.next_seconds = begin_seconds

    def is_due(self, now_seconds: float) -> bool:
        """Whether to ask now; then the next is due later."""
        if now_seconds < self.next_seconds:
            return False
        pause = max(self._shortest_seconds, 0.1 * (now_seconds - self._begin_seconds))
        self.next_seconds = now_seconds + pause
        return True


def until(condition: Callable[[], bool]) -> Waits[None]:
    """Waits for no more than that."""
    yield Wait(condition)


def run(communicator: Communicator, waits: Waits[T]) -> T:
    """Runs to the end; returns what it returns."""
    try:
        wait = next(waits)
        while True:
            wait = waits.send(communicator.wait_until(*wait))
    except StopIteration as end:
        return end.value


def run_together(communicator: Communicator, all_waits: Sequence[Waits[None]]) -> None:
    """Runs all to their ends, each going on as soon as it can."""
    if len(all_waits) == 1:
        run(communicator, all_waits[0])
        return
    clock = communicator.clock
    waiting: dict[Waits[None], tuple[Callable[[], bool], float]] = {}

    def go_on(waits: Waits[None], in_time: bool | None) -> None:
        try:
            wait = next(waits) if in_time is None else waits.send(in_time)
            waiting[waits] = (wait.condition, clock.now() + wait.timeout_seconds)
        except StopIteration:
            waiting.pop(waits, None)

    for waits in all_waits:
        go_on(waits, None)
    while waiting:
        deadline = min(deadline for _, deadline in waiting.values())
        communicator.wait_until(
            lambda: any(condition() for condition, _ in waiting.values()), max(0.0, deadline - clock.now())
        )
        for waits, (condition, deadline) in list(waiting.items()):
            if (in_time := condition()) or clock.now() >= deadline:
                go_on(waits, in_time)
