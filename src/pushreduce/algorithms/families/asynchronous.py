"""Algorithms in which no worker waits for another's n-th step: they change vectors alone (`LockedVectors`).

Owns the steps and the common end, and where a worker has one exchange with others after another (`ExchangeLoop`), when
one begins and when it is waited for. What is exchanged is the page's.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.exchange_loop import ExchangeLoop
from pushreduce.algorithms.components.round_counters import RoundCounters
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change

if TYPE_CHECKING:
    from typing_extensions import Unpack


class AsyncAlgorithm(Algorithm):
    """See above. Args: those of `Algorithm`."""

    _num_exchanges = 0
    """With other workers, that are over."""
    _steps_begun = 0
    """Since the last `finish()`, before which ranks may have taken different numbers; those left out included."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self._counters = RoundCounters(communicator, self.progress, self._name("rounds.tally"))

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

    def _new_exchange_loop(
        self, begin: Callable[[], Sequence[Change]], apply: Callable[[], None]
    ) -> ExchangeLoop:
        """Returns an `ExchangeLoop` that waits with `_wait_for` and counts its exchanges."""

        def apply_and_count() -> None:
            apply()
            self._num_exchanges += 1

        return ExchangeLoop(begin, self._wait_for, apply_and_count)

    def _step(self, num_samples: int) -> None:
        self._steps_begun += 1
        self._counters.begin_step(self._steps_begun, num_samples)
        self._run(self._take_step(num_samples))
        self._num_steps += 1
        self._counters.end_step(self._num_steps, self._stop_wanted, self._learning_rate)

    def _skip_step(self) -> None:
        """Counts as a step begun, for which others may wait."""
        self._steps_begun += 1
        self._counters.rounds_begun = self._steps_begun
        self._counters.advance()

    def withdraw_stop(self) -> None:
        super().withdraw_stop()
        self._counters.stop_wanted = False

    def _has_news(self) -> bool:
        return self._counters.has_news()

    def _answer(self, *, asks: bool) -> None:
        self._counters.advance(asks=asks)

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
