"""The `Observer` of simulated ranks.

It schedules no event and draws no random number, so a run takes the same course however much of it is observed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from pushreduce.communication.interface.communicator import Communicator, Observer, Work
from pushreduce.communication.simulated.exchange import CollectiveOperation
from pushreduce.communication.simulated.scheduler import Deadlock


class SimulatedObserver(Observer):
    """One rank's end of the channel. The constructor is collective.

    Args:
        gather: returns every rank's value itself, and not a copy. It is collective, and its time does not depend on
            the values.
    """

    def __init__(self, communicator: Communicator, gather: Callable[[Any], dict[int, Any]]) -> None:
        super().__init__(communicator)
        self._gather = gather
        self._averages: dict[str, CollectiveOperation] = {}
        self._first: SimulatedObserver = gather(self)[0]

    def average_async(self, buffer: torch.Tensor, name: str) -> _Average:
        ranks = self._communicator
        averages = self._first._averages
        average = averages.setdefault(name, CollectiveOperation(name, ranks.size))
        average.values[ranks.rank] = buffer
        if len(average.values) == ranks.size:
            del averages[name]
        return _Average(average, buffer)

    def report(self, value: Any) -> None:
        self._first._arrived.append((self._communicator.rank, self._communicator.serialise(value)))

    def complete(self, work: Work) -> None:
        """Lets rank 0 run the work of all between two meetings, so that the time does not depend on that work."""
        by_rank = self._gather(work)
        if self._communicator.rank == 0:
            _run_in_turns(by_rank)
        self._gather(None)


def _run_in_turns(by_rank: dict[int, Work]) -> None:
    conditions: dict[int, Callable[[], bool]] = dict.fromkeys(sorted(by_rank), lambda: True)
    while conditions:
        due = [rank for rank, condition in conditions.items() if condition()]
        if not due:
            raise Deadlock(f"ranks {list(conditions)} wait for figures that no rank has sent")
        for rank in due:
            if (condition := next(by_rank[rank], None)) is None:
                del conditions[rank]
            else:
                conditions[rank] = condition


class _Average:
    """The handle of an average, which is done as soon as all ranks have started it."""

    def __init__(self, operation: CollectiveOperation, buffer: torch.Tensor) -> None:
        self._operation = operation
        self._buffer = buffer

    def done(self) -> bool:
        return len(self._operation.values) == self._operation.size

    def wait(self) -> torch.Tensor:
        assert self.done(), "an observer never waits"
        return self._buffer.copy_(self._operation.mean())
