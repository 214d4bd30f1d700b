"""The barrier at which ranks wait before they exit. It detects when an exiting rank would deadlock the others.

Ranks may legitimately arrive at very different times, for example while the last one writes a file. The protocol is:

1. A rank that has waited for a while announces that it has arrived, and which work it has left unfinished.
2. A rank that is blocked elsewhere reports this to the ranks that have arrived.
3. If work is unfinished and all ranks that have not arrived are blocked, they must be waiting for that work.

The barrier has its own communicator. `shutdown.py` decides what happens in case of a deadlock.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

_PAUSE_SECONDS = 1e-3


class ExitBarrier:
    """One rank's side of the exit barrier. The constructor is collective.

    Args:
        world: mpi4py's communicator of all ranks, or an object with the same methods. It is duplicated.
    """

    def __init__(self, world: Any) -> None:
        self._ranks = world.Dup()
        self._all_ranks = frozenset(range(world.size))
        self._arrived: dict[int, str] = {}  # the ranks at the barrier, with their unfinished work
        self._waiting: set[int] = set()  # the ranks that have told this one that they are blocked
        self._notified: set[int] = set()  # the ranks that this one has told that it is blocked
        self._requests: list[Any] = []
        self._num_sent = [0] * world.size
        self._num_received = 0

    def wait_for_all(
        self,
        left_undone: str,
        patience_seconds: float,
        *,
        when_alone: Callable[[], object],
        when_awaited: Callable[[], object],
    ) -> None:
        """Blocks until all ranks have arrived. It is collective, and it must be the last call on this object.

        Args:
            left_undone: a description of unfinished work that other ranks may wait for, or "" if there is none.
            patience_seconds: how long this rank waits before it announces its arrival.
            when_alone: is called just before that announcement, if no work is unfinished.
            when_awaited: is called on one rank if work is unfinished and all ranks that have not arrived are blocked.
        """
        request = self._ranks.Ibarrier()
        deadline = time.monotonic() + patience_seconds
        has_announced = False
        while not request.Test():
            self._receive()
            if not has_announced and time.monotonic() > deadline:
                has_announced = True
                if not left_undone:
                    when_alone()
                for to in self._all_ranks:
                    self._send(left_undone, to)
            if has_announced and left_undone and self._is_deadlocked():
                when_awaited()
            time.sleep(_PAUSE_SECONDS)
        num_sent = sum(row[self._ranks.rank] for row in self._ranks.allgather(self._num_sent))
        while self._num_received < num_sent:  # Announcements may still be unread if some ranks were late.
            self._receive()
        for request in self._requests:
            request.Wait()
        self._ranks.Free()

    def has_exiting_rank(self) -> bool:
        """Returns whether another rank has announced its arrival while this rank is still running."""
        return bool(self._arrived) or self._ranks.Iprobe()

    def report_blocked(self) -> bool:
        """Tells the ranks at the barrier that this rank is blocked, and returns whether all have unfinished work."""
        self._receive()
        for to in self._arrived.keys() - self._notified:
            self._notified.add(to)
            self._send(True, to)
        return all(self._arrived.values())

    def report_unblocked(self) -> None:
        """Tells the ranks at the barrier that this rank is running again."""
        for to in self._notified:
            self._send(False, to)
        self._notified.clear()

    def _is_deadlocked(self) -> bool:
        missing = self._all_ranks - self._arrived.keys()
        return bool(missing) and missing <= self._waiting and self._ranks.rank == min(self._arrived)

    def _send(self, message: str | bool, to: int) -> None:
        self._requests.append(self._ranks.isend((self._ranks.rank, message), to))
        self._num_sent[to] += 1

    def _receive(self) -> None:
        while self._ranks.Iprobe():
            source, message = self._ranks.recv()
            self._num_received += 1
            if isinstance(message, str):
                self._arrived[source] = message
            elif message:
                self._waiting.add(source)
            else:
                self._waiting.discard(source)
