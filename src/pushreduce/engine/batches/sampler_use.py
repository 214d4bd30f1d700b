"""Follows what a script does with the batches of a sampler, of which each is handed out only once.

A loader draws batches ahead, a script may look at one or leave its loop early, and a library may shard the loader
again. All that the sampler can see is how its draws alternate with the steps and the backward passes. A prepared
loader needs none of this.
"""

from __future__ import annotations

import math
import warnings
from collections import deque
from collections.abc import Iterator
from fractions import Fraction
from itertools import pairwise

from pushreduce.engine.guards.worker import GuardedWorker

_NUM_COMPARED_PASSES, _MAX_BATCHES_PER_PASS = 4, 1.75
_MAX_KEPT = 1024
"""No loader draws further ahead."""


class Iteration:
    """The batches that one iterator of a sampler has handed out. Its clock counts the rank's uses of batches."""

    def __init__(self, now: int) -> None:
        self.start = now
        self.batches = deque[list[int]](maxlen=_MAX_KEPT)
        self.times = deque[int](maxlen=_MAX_KEPT)
        self.num_drawn = 0
        self.is_complete = False
        self.taken: list[list[int]] = []
        """The last result of `take_unused`."""

    def add(self, batch: list[int], now: int) -> None:
        self.batches.append(batch)
        self.times.append(now)
        self.num_drawn += 1

    def num_unused(self, now: int) -> int:
        """Returns how many batches it has drawn ahead, or 0 if the script does not use them at an even rate."""
        changes = [(index, b) for index, (a, b) in enumerate(pairwise(self.times)) if a != b]
        rates = {Fraction(j - i, b - a) for (i, a), (j, b) in pairwise(changes)}
        if len(rates) > 1 or (self.is_complete and now > self.start and not rates):
            return 0
        return max(self.num_drawn - math.ceil((now - self.start) * min(rates, default=1)), 0)

    def take_unused(self, now: int) -> list[list[int]]:
        self.taken = list(self.batches)[max(len(self.batches) - self.num_unused(now), 0) :]
        return self.taken


class BatchUse:
    """Hands out again the batches that an abandoned iterator has drawn in vain, and warns of those that are skipped."""

    def __init__(self, worker: GuardedWorker, sampler: str) -> None:
        self._worker, self._sampler = worker, sampler
        self._unused = deque[list[int]]()
        self._last = Iteration(0)
        self._passes_at_start = worker.passes.count
        self._drawn_by_pass: list[int] = []
        self._steps_at_start = self._steps_at_pass = 0
        self._has_leftover = False
        """Whether the last epoch has ended in the middle of an accumulation."""
        worker.passes.listen(self._after_pass, self._check_leftover)

    @property
    def _num_passes(self) -> int:
        return self._worker.passes.count - self._passes_at_start

    @property
    def _now(self) -> int:
        """A script that sets the gradients itself has only steps."""
        return max(self._num_passes, self._worker.batch_queue.num_steps)

    def watch(self, batches: Iterator[list[int]]) -> Iterator[list[int]]:
        """For a sampler whose every iteration begins an epoch anew."""
        self._last = own = Iteration(0)
        self._drawn_by_pass = []
        for batch in batches:
            own.num_drawn += 1
            yield batch

    def continue_with(self, batches: Iterator[list[int]]) -> Iterator[list[int]]:
        """For a sampler whose every iteration continues where the last one has stopped."""
        if not self._last.is_complete:
            self._unused.extendleft(reversed(self._last.take_unused(self._now)))
        elif self._last.num_unused(self._now) and (self._num_passes or self._now == self._last.start):
            warnings.warn(
                f"batches of the {self._sampler}'s last epoch were drawn without any training by its optimizer, and do "
                "not come again: train on all of them, and use another loader for anything else",
                stacklevel=1,
            )
        num_steps = self._worker.batch_queue.num_steps
        accumulates = self._last.num_drawn > _MAX_BATCHES_PER_PASS * (num_steps - self._steps_at_start) > 0
        self._has_leftover = self._last.is_complete and accumulates and self._steps_at_pass == num_steps
        self._last = own = Iteration(self._now)
        self._steps_at_start = num_steps
        self._drawn_by_pass = []
        while (batch := self._unused.popleft() if self._unused else next(batches, None)) is not None:
            own.add(batch, self._now)
            yield batch
            if (other := self._last) is not own:  # It has only been a look from inside this one's loop.
                self._unused.extend(other.take_unused(other.times[-1] if other.times else other.start))
                self._unused = deque(each for each in self._unused if each not in own.taken)
                self._last = own
        own.is_complete = True

    def _check_leftover(self) -> None:
        if self._has_leftover and all(each.grad is None for each in self._worker.parameters):
            warnings.warn(
                f"a {self._sampler} may give a rank any number of batches in an epoch, and the script has dropped the "
                "gradients of the last ones: take a step with them when the loop ends, or keep them for the next step",
                stacklevel=1,
            )
        self._has_leftover = False

    def _after_pass(self) -> None:
        self._steps_at_pass = self._worker.batch_queue.num_steps
        if len(drawn := self._drawn_by_pass) > _NUM_COMPARED_PASSES:
            return
        drawn.append(self._last.num_drawn)
        if len(drawn) > _NUM_COMPARED_PASSES and drawn[-1] - drawn[0] > _MAX_BATCHES_PER_PASS * (
            len(drawn) - 1
        ):
            warnings.warn(
                f"the script draws several batches from its {self._sampler} for each backward pass. If it or a library "
                "shards the loader, the other batches are lost: each rank must train on all that it gets",
                stacklevel=1,
            )
