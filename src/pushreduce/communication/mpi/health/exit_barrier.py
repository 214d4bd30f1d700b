"""The last meeting: ranks at their end wait for the others, and learn whether those wait for them in vain.

Owns a communicator of all ranks, and what is said over it. Ranks may come at very different times, and rightly so: the
last may still be writing a file. So a rank that has waited for a while tells the others that it has come, and what it
has left undone; who waits for something while others are at their end says so to those; and only where all that have
not come wait, something that was left undone is what they wait for. Does not decide what follows (`shutdown.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

_PAUSE_SECONDS = 1e-3


class ExitBarrier:
    """One rank's part.

    Args:
        world: all ranks; duplicated. Collective.
    """

    def __init__(self, world: Any) -> None:
        self._ranks = world.Dup()
        self._everyone = frozenset(range(world.size))
        self._come: dict[int, str] = {}  # ranks at their end, with what each has left undone
        self._waiting: set[int] = set()  # ranks that have said so to this one, which is at its end
        self._called: set[int] = set()  # ranks at their end that this one, which waits, has told so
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
        """Returns when all ranks are here. Collective; to be called once, and nothing after it.

        Args:
            left_undone: what this rank has left undone that others may wait for, in words; "": nothing.
            patience_seconds: how long others may take before they are told that this rank has come.
            when_alone: called before they are told, where nothing was left undone.
            when_awaited: called, on one rank, where all that have not come wait, and something was left undone.
        """
        request = self._ranks.Ibarrier()
        deadline = time.monotonic() + patience_seconds
        has_told = False
        while not request.Test():
            self._receive()
            if not has_told and time.monotonic() > deadline:
                has_told = True
                if not left_undone:
                    when_alone()
                for to in self._everyone:
                    self._send(left_undone, to)
            if has_told and left_undone and self._is_awaited():
                when_awaited()
            time.sleep(_PAUSE_SECONDS)
        num_sent = sum(row[self._ranks.rank] for row in self._ranks.allgather(self._num_sent))
        while self._num_received < num_sent:  # who was told of others that were late has not heard all of it
            self._receive()
        for request in self._requests:
            request.Wait()
        self._ranks.Free()

    def has_lost_a_rank(self) -> bool:
        """Whether another rank has come and said so, while this one has not."""
        return bool(self._come) or self._ranks.Iprobe()

    def call(self) -> bool:
        """Says to the ranks that have come that this one waits; whether each of them has left something undone."""
        self._receive()
        for to in self._come.keys() - self._called:
            self._called.add(to)
            self._send(True, to)
        return all(self._come.values())

    def call_off(self) -> None:
        """This rank does not wait any more."""
        for to in self._called:
            self._send(False, to)
        self._called.clear()

    def _is_awaited(self) -> bool:
        missing = self._everyone - self._come.keys()
        return bool(missing) and missing <= self._waiting and self._ranks.rank == min(self._come)

    def _send(self, message: str | bool, to: int) -> None:
        self._requests.append(self._ranks.isend((self._ranks.rank, message), to))
        self._num_sent[to] += 1

    def _receive(self) -> None:
        while self._ranks.Iprobe():
            source, message = self._ranks.recv()
            self._num_received += 1
            if isinstance(message, str):
                self._come[source] = message
            elif message:
                self._waiting.add(source)
            else:
                self._waiting.discard(source)
