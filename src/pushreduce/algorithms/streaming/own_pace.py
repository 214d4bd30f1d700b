"""Lets each of a fixed set of workers take as many steps as it can (`--pace own`).

A worker whose mean has not arrived takes further steps instead of waiting, as in LASGD. The rounds then follow the
slowest worker, and a worker that is four times as fast takes four times as many steps in each of them.

Beside each round, the workers gather a `_Row` each. It gives them the round's gain (`algorithm.py`), and asks for
further batches of the data (`batch_queue.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import median_low
from typing import NamedTuple

import torch

from pushreduce.algorithms.base.batch_queue import Claimant
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import gain_of
from pushreduce.algorithms.streaming.fragment import Gain
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle

_NUM_TIMED_STEPS = 5
_NEARLY_EQUAL, _PATIENT_SHARE = 1.1, 0.05
"""A worker at most this much faster than the slowest waits for up to this share of its time.

A short wait keeps equal workers in step. Otherwise a mean that is a moment late would make its round a step longer.
"""
_MIN_RESERVE_ROUNDS = 3
"""Batches arrive a round after they are asked for, and must last until the next ones do."""
_RESERVE_SHARE = 0.25
"""The further reserve is at most this share of the time so far, so that a short run is assigned by known speeds."""
_MEMORY_OF_SHARE = 0.8


class _Row(NamedTuple):
    weighted_steps: float
    num_steps: float
    has_unsent_steps: float
    """1 if other fragments hold steps that have not been sent."""
    num_batches_wanted: float
    step_seconds: float
    """0 if it is not known yet."""


class OwnPace:
    """One worker's count of steps and time, and what it knows of the others'."""

    def __init__(self, communicator: Communicator, settings: LocalSGDSettings) -> None:
        self._communicator = communicator
        self._clock = communicator.clock
        self._waited_seconds = 0.0
        self._local_steps = settings.local_steps
        self._delay_steps = settings.delay_steps
        self._max_staleness = settings.max_staleness
        self.claimant: Claimant | None = None
        self._is_claiming = False
        self._num_steps = 0
        self._in_flight: deque[tuple[Handle, int]] = deque()  # Each has the step at which it was sent.
        self._last_step_at: float | None = None
        self._recent_seconds: deque[float] = deque(maxlen=_NUM_TIMED_STEPS)
        self._total_seconds = self._step_seconds = self._slowest_seconds = self._fastest_seconds = 0.0
        self._patience_steps = 1.0
        self._own_samples = self._all_samples = 0.0
        self.has_unsent_steps = False
        """Whether any worker had steps left to send when it started the last round."""

    def count_step(self) -> None:
        self._num_steps += 1
        before = self._last_step_at
        self._last_step_at = self._clock.now() - self._waited_seconds
        if before is not None:
            self._recent_seconds.append(max(self._last_step_at - before, 0.0))
            self._step_seconds = median_low(self._recent_seconds)
            self._total_seconds += self._step_seconds
        self._patience_steps = min(self._patience_steps + _PATIENT_SHARE, 1.0)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Surrounds a wait for other workers. A wait for the ranks of this worker's own host is part of its step."""
        start = self._clock.now()
        yield
        self._waited_seconds += self._clock.now() - start

    def pause(self) -> None:
        """Leaves the time until the next step out of the measurement."""
        self._last_step_at = None

    def runs_ahead_of(self, handle: Handle, wait: Callable[[float], object]) -> bool:
        """Returns whether to take another step before the oldest round, whose `handle` is due, is applied.

        Args:
            wait: waits for `handle`, for at most the given seconds.
        """
        if handle.done():
            return False
        _, sent_at_step = self._in_flight[0]
        if self._num_steps - sent_at_step >= self._max_staleness:
            return False
        if self._step_seconds > 0 and _NEARLY_EQUAL * self._step_seconds >= self._slowest_seconds:
            before = self._waited_seconds
            with self.waiting():
                wait(self._patience_steps * self._step_seconds)
            waited_steps = (self._waited_seconds - before) / self._step_seconds
            self._patience_steps = max(self._patience_steps - waited_steps, 0.0)
        return not handle.done()

    def send(self, name: str, weight: float, num_steps: int, has_unsent: bool, *, claims: bool) -> Handle:
        """Starts gathering the rows of a round whose message holds `num_steps` of this worker.

        Args:
            weight: the part of w_i that comes from the batch size.
            claims: whether to ask for batches.
        """
        num_wanted = 0
        if claims and self.claimant is not None and not self._is_claiming:
            num_wanted = self.claimant.num_wanted(self._reserve_steps())
            self._is_claiming = num_wanted > 0
        own = _Row(weight * num_steps, num_steps, has_unsent, num_wanted, self._step_seconds)
        # In float32, the backends can fuse it with the round's control counters.
        rows = torch.zeros(self._communicator.size, len(own), dtype=torch.float32, device="cpu")
        rows[self._communicator.rank] = torch.tensor(own, dtype=rows.dtype, device="cpu")
        handle = self._communicator.average_async(rows.flatten(), name)
        self._in_flight.append((handle, self._num_steps))
        return handle

    def _reserve_steps(self) -> float:
        """Returns for how many steps this worker should keep batches in reserve.

        All workers keep batches for the same time, so that they reach the end of an epoch together.
        """
        seconds = _MIN_RESERVE_ROUNDS * self._delay_steps * self._slowest_seconds
        if not (seconds and self._step_seconds):
            return _MIN_RESERVE_ROUNDS * self._delay_steps
        seconds += min(self._max_staleness * self._fastest_seconds, _RESERVE_SHARE * self._total_seconds)
        return min(seconds / self._step_seconds, self._max_staleness * (_MIN_RESERVE_ROUNDS + 1))

    def receive(self) -> Gain:
        """Reads the rows of the oldest round, which is done, assigns the batches they ask for, and returns the gain."""
        rank, size = self._communicator.rank, self._communicator.size
        rows = [
            _Row(*fields) for fields in (size * self._in_flight.popleft()[0].wait()).view(size, -1).tolist()
        ]
        self.has_unsent_steps = any(row.has_unsent_steps for row in rows)
        if known := [row.step_seconds for row in rows if row.step_seconds]:
            self._slowest_seconds, self._fastest_seconds = max(known), min(known)
        if self.claimant is not None:
            wanted = [round(row.num_batches_wanted) for row in rows]
            first = self.claimant.end + sum(wanted[:rank])
            self.claimant.receive(range(first, first + wanted[rank]), self.claimant.end + sum(wanted))
            self._is_claiming &= not wanted[rank]
        num_steps = [round(row.num_steps) for row in rows]
        return gain_of([row.weighted_steps for row in rows], num_steps, self._local_steps)

    def share_after(self, own_samples: int, all_samples: int) -> float | None:
        """Counts the samples of a round, and returns this worker's recent share of them, if it has had any."""
        self._own_samples = _MEMORY_OF_SHARE * self._own_samples + own_samples
        self._all_samples = _MEMORY_OF_SHARE * self._all_samples + all_samples
        return self._own_samples / self._all_samples if own_samples else None
