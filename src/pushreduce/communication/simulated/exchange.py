"""Matches the collective calls of simulated ranks, computes averages, and tracks which ranks have seen them complete.

`transport.py` decides how long an operation takes, and `scheduler.py` decides the order in which ranks run.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any

import torch

from pushreduce.communication.interface.communicator import dtype_of_sum
from pushreduce.communication.simulated.scheduler import Deadlock, Scheduler
from pushreduce.communication.simulated.transport import Transport

_MAX_IDLE_POLLS = 200_000
"""The run counts as hung after `done()` has returned False this many times in a row with nothing in flight."""


class CollectiveOperation:
    """One collective operation, with the values of the ranks that have entered and the ranks that have seen it
    complete.
    """

    def __init__(self, kind: str, size: int) -> None:
        self.kind, self.size = kind, size
        self.values: dict[int, Any] = {}
        self.seen_by: set[int] = set()
        self.waiting: set[int] = set()
        self.on_seen: dict[int, Callable[[], None]] = {}
        self._mean: torch.Tensor | None = None

    def mean(self) -> torch.Tensor:
        """Returns the mean of all ranks' tensors, summed in rank order."""
        if self._mean is None:
            dtype = self.values[0].dtype
            total = self.values[0].to(dtype_of_sum(dtype), copy=True)
            for rank in range(1, self.size):
                total += self.values[rank]
            self._mean = total.div_(self.size).to(dtype)
        return self._mean

    def describe(self) -> str:
        missing = [rank for rank in range(self.size) if rank not in self.values]
        return f"{self.kind}: " + (f"not entered by ranks {missing}" if missing else "in flight")


class Exchange:
    """The rendezvous for the collectives of a group of ranks. A rank's number here is its index in `members`."""

    def __init__(self, scheduler: Scheduler, transport: Transport, members: Sequence[int]) -> None:
        self.scheduler, self.members = scheduler, members
        self._transport = transport
        self._meetings: dict[tuple[str, int], CollectiveOperation] = {}
        self._parts: dict[Hashable, Exchange] = {}
        self._num_pending_completions = 0
        self._num_idle_polls = 0

    def part(self, key: Hashable, ranks: Sequence[int]) -> Exchange:
        """Returns the exchange of a subgroup. All ranks that pass the same `key` get the same object."""
        members = [self.members[rank] for rank in ranks]
        return self._parts.setdefault(key, Exchange(self.scheduler, self._transport, members))

    def meet(
        self,
        rank: int,
        key: tuple[str, int],
        kind: str,
        value: Any,
        num_bytes: int,
        *,
        horovod_kind: str | None,
    ) -> CollectiveOperation:
        """Enters `rank` with `value`, whether or not it is running. The last rank starts the operation. It never
        yields.
        """
        size = len(self.members)
        self._num_idle_polls = 0
        meeting = self._meetings.setdefault(key, CollectiveOperation(kind, size))
        if meeting.kind != kind:
            other = min(meeting.values)
            raise ValueError(
                f"rank {rank} calls {kind}, but rank {other} calls {meeting.kind}: they must agree"
            )
        meeting.values[rank] = value
        if len(meeting.values) == size:
            del self._meetings[key]
            self._num_pending_completions += size
            show_end = partial(self._show_end, meeting)
            self._transport.collective(self.members, num_bytes, horovod_kind=horovod_kind, show_end=show_end)
        return meeting

    def put(self, source: int, target: int, num_bytes: int, on_arrival: Callable[[], None]) -> None:
        """Calls `Transport.put` with the global ranks of two members."""
        self._transport.put(self.members[source], self.members[target], num_bytes, on_arrival)

    def put_counter(self, source: int, target: int, on_arrival: Callable[[], None]) -> None:
        """Calls `Transport.put_counter` with the global ranks of two members."""
        self._transport.put_counter(self.members[source], self.members[target], on_arrival)

    def wait(self, rank: int, meeting: CollectiveOperation) -> None:
        if rank not in meeting.seen_by:
            meeting.waiting.add(rank)
            self.scheduler.wait(meeting.describe)

    def poll(self, rank: int, seconds: float) -> None:
        """Lets the other ranks run before a call of `done()` returns."""
        self._num_idle_polls += 1
        if self._num_idle_polls > _MAX_IDLE_POLLS and self._num_pending_completions == 0:
            others = self.scheduler.describe_waiting() or "all other ranks have ended or are polling too"
            raise Deadlock(f"rank {rank} polls done() of an average that cannot complete; {others}")
        self.scheduler.sleep(seconds)

    def _show_end(self, meeting: CollectiveOperation, rank: int) -> None:
        self._num_pending_completions -= 1
        self._num_idle_polls = 0
        meeting.seen_by.add(rank)
        if (receive := meeting.on_seen.pop(rank, None)) is not None:
            receive()
        if rank in meeting.waiting:
            self.scheduler.wake(self.members[rank])
