"""Runs methods that wait, in such a way that several algorithms can wait at the same time.

A method that waits is a generator, which yields a `Wait` wherever it cannot continue.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple

from pushreduce.communication.interface.communicator import Communicator


class Wait(NamedTuple):
    """A request to resume once `condition()` is true or the timeout expires. The generator is sent the condition's
    value.
    """

    condition: Callable[[], bool]
    timeout_seconds: float = math.inf


type Waits[T] = Generator[Wait, bool, T]


class PollSchedule:
    """The back-off schedule on which a waiting rank polls the others. Each pause is a tenth of the time waited so far.

    Args:
        begin_seconds: the start of the wait, when the first poll is due. If it is infinite, no poll is ever due.
        shortest_seconds: the minimum pause between two polls.
    """

    def __init__(self, begin_seconds: float, shortest_seconds: float = 0.0) -> None:
        self._begin_seconds = begin_seconds
        self._shortest_seconds = shortest_seconds
        self.next_seconds = begin_seconds

    def is_due(self, now_seconds: float) -> bool:
        """Returns whether a poll is due, and if so schedules the next one."""
        if now_seconds < self.next_seconds:
            return False
        pause = max(self._shortest_seconds, 0.1 * (now_seconds - self._begin_seconds))
        self.next_seconds = now_seconds + pause
        return True


def until(condition: Callable[[], bool], timeout_seconds: float = math.inf) -> Waits[None]:
    """Waits until `condition()` is true or the timeout expires."""
    yield Wait(condition, timeout_seconds)


def run[T](communicator: Communicator, waits: Waits[T]) -> T:
    """Runs a waiting generator to completion and returns its result."""
    try:
        wait = next(waits)
        while True:
            wait = waits.send(communicator.wait_until(*wait))
    except StopIteration as end:
        return end.value


def run_together(communicator: Communicator, all_waits: Sequence[Waits[None]]) -> None:
    """Runs several waiting generators to completion, resuming each one as soon as it can continue."""
    if len(all_waits) == 1:
        run(communicator, all_waits[0])
        return
    clock = communicator.clock
    waiting: dict[Waits[None], tuple[Callable[[], bool], float]] = {}

    def resume(waits: Waits[None], in_time: bool | None) -> None:
        try:
            wait = next(waits) if in_time is None else waits.send(in_time)
            waiting[waits] = (wait.condition, clock.now() + wait.timeout_seconds)
        except StopIteration:
            waiting.pop(waits, None)

    for waits in all_waits:
        resume(waits, None)
    while waiting:
        deadline = min(deadline for _, deadline in waiting.values())
        communicator.wait_until(
            lambda: any(condition() for condition, _ in waiting.values()), max(0.0, deadline - clock.now())
        )
        for waits, (condition, deadline) in list(waiting.items()):
            if (in_time := condition()) or clock.now() >= deadline:
                resume(waits, in_time)
