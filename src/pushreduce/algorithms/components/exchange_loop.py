"""Schedules the exchanges of an asynchronous worker, which run in the background while the worker computes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pushreduce.algorithms.base.waiting import Waits
from pushreduce.communication.interface.locked_vectors import Change


class ExchangeLoop:
    """Keeps at most one exchange with other workers in flight, and decides when to start it and when to wait for it.

    Args:
        begin: starts an exchange and returns its changes to locked vectors, of which there is at least one.
        wait_for: waits until these changes are done.
        apply: applies the result to the weights, which may have moved since the exchange started.
    """

    def __init__(
        self,
        begin: Callable[[], Sequence[Change]],
        wait_for: Callable[[Sequence[Change]], Waits[None]],
        apply: Callable[[], None],
    ) -> None:
        self._begin, self._wait_for, self._apply = begin, wait_for, apply
        self.in_flight: Sequence[Change] = ()
        """The changes of the current exchange. It is empty between exchanges."""
        self.steps_since_start = 0
        """The number of local steps since the latest exchange started."""

    def after_step(self, *, period: int = 1, staleness: int) -> Waits[None]:
        """Completes the current exchange and starts the next one, if they are due. Call it after every local step.

        Args:
            period: the minimum number of steps between the starts of two exchanges.
            staleness: the number of steps after which an exchange is waited for. With 0, it is waited for at once.
        """
        self.steps_since_start += 1
        if self.in_flight and (
            self.steps_since_start >= staleness or all(change.done() for change in self.in_flight)
        ):
            yield from self.complete()
        if not self.in_flight and self.steps_since_start >= period:
            self.start()
            if staleness == 0:
                yield from self.complete()

    def start(self) -> None:
        """Starts an exchange."""
        self.in_flight = self._begin()
        self.steps_since_start = 0

    def complete(self) -> Waits[None]:
        """Waits for the current exchange and applies its result."""
        yield from self._wait_for(self.in_flight)
        self._apply()
        self.in_flight = ()

    def drain(self) -> Waits[None]:
        """Completes the current exchange, and runs one more if the latest steps have not been part of any."""
        if self.in_flight:
            yield from self.complete()
        if self.steps_since_start:
            self.start()
            yield from self.complete()
