"""Follows what a script does with the batches of a sampler, of which each is handed out only once.

A loader draws batches ahead, a script may look at one or leave its loop early, and a library may shard the loader
again. All that the sampler can see is how its draws alternate with the steps and the backward passes.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Iterator
from itertools import pairwise

from pushreduce.engine.guards.backward_hook import BackwardHook
from pushreduce.engine.guards.worker import GuardedWorker

_NUM_COMPARED_PASSES, _MAX_BATCHES_PER_PASS = 4, 1.75
_MAX_KEPT = 1024
"""No loader draws further ahead."""


class Iteration:
    """The batches that one iterator of a sampler has handed out."""

    def __init__(self, num_steps: int) -> None:
        self.first_step = num_steps
        self.batches = deque[list[int]](maxlen=_MAX_KEPT)
        self.steps = deque[int](maxlen=_MAX_KEPT)
        """The rank's steps before each of those draws."""
        self.num_drawn = 0
        self.is_complete = False
        self.taken: list[list[int]] = []
        """The last result of `take_unused`."""

    def add(self, batch: list[int], num_steps: int) -> None:
        self.batches.append(batch)
        self.steps.append(num_steps)
        self.num_drawn += 1

    def take_unused(self, num_steps: int) -> list[list[int]]:
        """Returns the last batches that no step can have used, if the steps have used equally many each."""
        num_taken, num_unused = num_steps - self.first_step, self.num_drawn
        if num_taken:
            starts = [index for index, (a, b) in enumerate(pairwise(self.steps)) if a != b]
            per_step = {b - a for a, b in pairwise(starts)}
            num_unused = max(self.num_drawn - num_taken * per_step.pop(), 0) if len(per_step) == 1 else 0
        self.taken = list(self.batches)[max(len(self.batches) - num_unused, 0) :]
        return self.taken


class BatchUse:
    """Hands out again the batches that an abandoned iterator has drawn in vain, and warns of those that are skipped."""

    def __init__(self, worker: GuardedWorker, sampler: str) -> None:
        self._worker, self._sampler = worker, sampler
        self._unused = deque[list[int]]()
        self._last = Iteration(0)
        self._num_passes = self._passes_at_start = 0
        self._drawn_by_pass: list[int] = []
        trainable = [each for each in worker.parameters if each.requires_grad]
        self._hook = BackwardHook(trainable, -1, lambda: False, lambda _: None, self._count_pass)

    def watch(self, batches: Iterator[list[int]]) -> Iterator[list[int]]:
        """For a sampler whose every iteration begins an epoch anew."""
        self._last = own = Iteration(0)
        self._drawn_by_pass = []
        for batch in batches:
            own.num_drawn += 1
            yield batch

    def continue_with(self, batches: Iterator[list[int]]) -> Iterator[list[int]]:
        """For a sampler whose every iteration continues where the last one has stopped."""
        queue, last = self._worker.batch_queue, self._last
        if not last.is_complete:
            self._unused.extendleft(reversed(last.take_unused(queue.num_steps)))
        elif last.num_drawn and (last.first_step, self._passes_at_start) == (
            queue.num_steps,
            self._num_passes,
        ):
            warnings.warn(
                f"a whole epoch of the {self._sampler} was drawn without any training, and is used up: to inspect or "
                "evaluate the data, use another loader",
                stacklevel=1,
            )
        self._last = own = Iteration(queue.num_steps)
        self._passes_at_start, self._drawn_by_pass = self._num_passes, []
        while (batch := self._unused.popleft() if self._unused else next(batches, None)) is not None:
            own.add(batch, queue.num_steps)
            yield batch
            if (other := self._last) is not own:  # It has only been a look from inside this one's loop.
                self._unused.extend(other.take_unused(other.steps[-1] if other.steps else other.first_step))
                self._unused = deque(each for each in self._unused if each not in own.taken)
                self._last = own
        own.is_complete = True

    def _count_pass(self) -> None:
        self._num_passes += 1
        if self._worker.is_closed:
            self._hook.remove()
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
