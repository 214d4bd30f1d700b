"""Algorithms in which no worker waits for another's n-th step: they change vectors alone (`LockedVectors`).

Owns the steps and the common end, and where a worker has one exchange with others after another (`Exchanging`), when
one begins and when it is waited for. What is exchanged is the page's.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.loosely_coupled import LooselyCoupled
from pushreduce.communication.interface.locked_vectors import Change


class AsyncAlgorithm(LooselyCoupled):
    """See above. Args: those of `Algorithm`."""

    _num_exchanges = 0
    """With other workers, that are over."""
    _steps_begun = 0
    """Since the last `finish()`, before which ranks may have taken different numbers; those left out included."""

    @abstractmethod
    def _take_step(self, num_samples: int) -> Waits[None]:
        """The local step, and what the algorithm does about it; waits for others by `_wait_for` only."""

    @abstractmethod
    def _drain(self) -> Waits[None]:
        """Ends what this rank has begun; others may still be in their steps, and change what is this rank's."""

    def _until_all_finish(self) -> Waits[None]:
        """Until all ranks are in `finish()`, and know it."""
        yield from self._counters.wait(lambda: self._counters.all_finishing)

    def _settle(self) -> Waits[None]:
        """Afterwards, with nothing begun by any rank: takes what others have changed meanwhile."""
        yield from ()

    def _local_step(self, num_samples: int) -> None:
        """x <- x - gamma g(x), or what the optimizer makes of it."""
        self._local_update()
        self._record("step", step=self._num_steps, num_samples=num_samples, learning_rate=self._learning_rate)

    def _wait_for(self, changes: Sequence[Change]) -> Waits[None]:
        """Until all are done, taking part in tallies meanwhile."""
        if not all(change.done() for change in changes):
            with self._timed("blocked_seconds"):
                yield from self._counters.wait(lambda: all(change.done() for change in changes), asks=False)

    def _step(self, num_samples: int) -> None:
        self._steps_begun += 1
        self._run_step(self._take_step(num_samples), num_samples, rounds_begun=self._steps_begun)

    def _skip_step(self) -> None:
        """Counts as a step begun, for which others may wait."""
        self._steps_begun += 1
        self._counters.rounds_begun = self._steps_begun
        self._counters.advance()

    def _finish(self) -> Waits[None]:
        counters = self._counters
        yield from self._drain()
        counters.finishing, counters.stop_wanted = True, self._stop_wanted
        yield from self._until_all_finish()
        yield from self._settle()
        # Nobody goes on, and changes what others are still to read, before all have settled.
        handle = self.communicator.average_async(torch.zeros(1), self._name("settled"))
        yield Wait(handle.done)
        handle.wait()
        counters.end_finish()
        self._steps_begun = 0

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        own = self.parameters.new_payload()
        self.parameters.copy_to(own)
        self.parameters.copy_from(self.communicator.average(own, self._name("consensus.weights")))
        try:
            yield
        finally:
            self.parameters.copy_from(own)

    def _state(self) -> dict[str, Any]:
        return {"round": self._num_exchanges}

    def _restore(self, state: dict[str, Any]) -> None:
        self._num_exchanges = state["round"]


class Exchanging(AsyncAlgorithm):
    """One exchange after another, each of which goes on while the worker computes. Args: those of `Algorithm`."""

    _in_flight: Sequence[Change] = ()
    """Of the exchange; none: there is none."""
    _steps_since = 0
    """It began, or the last one."""

    @abstractmethod
    def _begin(self) -> Sequence[Change]:
        """Begins an exchange, and returns what it consists of: at least one change."""

    @abstractmethod
    def _apply(self) -> None:
        """What an exchange has brought comes to the weights, which may have gone on since."""

    def _exchange(self, *, every_steps: int = 1, for_steps: int) -> Waits[None]:
        """Ends an exchange and begins the next, where it is time; to be called after every local step.

        Args:
            every_steps: after which the next one begins, if none is under way.
            for_steps: after which the one under way is waited for; 0: as soon as it has begun.
        """
        self._steps_since += 1
        if self._in_flight and (
            self._steps_since >= for_steps or all(change.done() for change in self._in_flight)
        ):
            yield from self._end_exchange()
        if not self._in_flight and self._steps_since >= every_steps:
            self._begin_exchange()
            if for_steps == 0:
                yield from self._end_exchange()

    def _begin_exchange(self) -> None:
        self._in_flight = self._begin()
        self._steps_since = 0

    def _end_exchange(self) -> Waits[None]:
        yield from self._wait_for(self._in_flight)
        self._apply()
        self._num_exchanges += 1
        self._in_flight = ()

    def _drain(self) -> Waits[None]:
        """The last steps, too, become part of an exchange."""
        if self._in_flight:
            yield from self._end_exchange()
        if self._steps_since:
            self._begin_exchange()
            yield from self._end_exchange()
