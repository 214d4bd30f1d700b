"""Follows what a script does with the batches of a sampler, of which each is handed out only once.

A loader draws batches ahead, a script may look at one or leave its loop early, and a library may shard the loader
again. All that the sampler can see is how its draws alternate with the steps and the backward passes. The loader that
`prepare` returns needs none of this.

A batch that has been drawn from the sampler counts as used only once the script has trained on it.
"""

from __future__ import annotations

import math
import warnings
from collections import deque
from collections.abc import Iterator
from fractions import Fraction
from itertools import pairwise

from pushreduce.optimizer.guards.worker import GuardedWorker

_NUM_COMPARED_PASSES = 4
"""The number of backward passes at the start of an iteration over which the draws are counted."""
_MAX_BATCHES_PER_PASS = 1.75
"""The mean number of batches for each pass, or for each step, above which the script counts as drawing several."""
_MAX_KEPT = 1024
"""The largest number of batches that a loader is assumed to draw ahead."""


class _Draws:
    """The batches that one iterator of a sampler has handed out.

    All times, such as `now`, are counts of the rank's backward passes or steps. See `BatchUse._now`.
    """

    def __init__(self, now: int) -> None:
        self.start = now
        """The time at which the iteration began."""
        self.batches = deque[list[int]](maxlen=_MAX_KEPT)
        self.times = deque[int](maxlen=_MAX_KEPT)
        """The time at which each of the `batches` was drawn."""
        self.num_drawn = 0
        self.is_complete = False
        """Whether the iterator is exhausted."""
        self.taken: list[list[int]] = []
        """The last result of `take_unused`."""

    def add(self, batch: list[int], now: int) -> None:
        self.batches.append(batch)
        self.times.append(now)
        self.num_drawn += 1

    def num_unused(self, now: int) -> int:
        """Returns how many batches have been drawn ahead, or 0 if the script does not use them at an even rate.

        For example, draws at the times 0, 0, 0, 1 and 2 show a rate of one batch for each pass. At the time 3, the
        script has thus used three of the five batches, and the result is 2.
        """
        # These are the draws after which the time has advanced, each with its index and the new time.
        ticks = [
            (index, time) for index, (earlier, time) in enumerate(pairwise(self.times)) if time != earlier
        ]
        # A rate is the number of batches that were drawn for each unit of time between two ticks.
        rates = {
            Fraction(next_index - index, next_time - time)
            for (index, time), (next_index, next_time) in pairwise(ticks)
        }
        is_rate_unknown = self.is_complete and now > self.start and not rates
        if len(rates) > 1 or is_rate_unknown:
            return 0
        rate = min(rates, default=1)  # There is at most one.
        num_used = math.ceil((now - self.start) * rate)
        return max(self.num_drawn - num_used, 0)

    def take_unused(self, now: int) -> list[list[int]]:
        """Returns the batches that have been drawn ahead, and remembers them in `taken`."""
        first_unused = max(len(self.batches) - self.num_unused(now), 0)
        self.taken = list(self.batches)[first_unused:]
        return self.taken


class BatchUse:
    """Hands out again the batches that a loader has drawn ahead and dropped, and warns of batches that are lost.

    A sampler passes each of its iterations through either `watch`, which only counts, or `continue_with`. When a new
    iteration begins under `continue_with`, the last one is in one of three states:

    - Exhausted: it has yielded all its batches. None comes again, so any that were not trained on cause a warning.
    - Abandoned: the script has left its loop early. The new iteration begins with the batches that were drawn ahead.
    - Interrupted: the script will return to it. It is treated as abandoned until it resumes (`_return_to`).

    For example, a loader has drawn the batches 0 to 4, and the script has trained on 0 to 2. A new iteration then
    yields 3, 4, 5 and so on. If the script only looks at these three and returns to the first iteration, that one
    continues with 5, because its loader still holds 3 and 4.

    Args:
        sampler: The sampler's name in warnings.
    """

    def __init__(self, worker: GuardedWorker, sampler: str) -> None:
        self._worker = worker
        self._sampler = sampler
        self._unused = deque[list[int]]()
        """The batches that abandoned iterators have drawn but the script has not used. They are handed out first."""
        self._last = _Draws(0)
        """The draws of the iteration that has most recently begun or resumed."""
        self._passes_at_start = worker.passes.count
        self._drawn_by_pass: list[int] = []
        """The number of batches that the latest iteration had drawn at each of its first backward passes."""
        self._steps_at_start = 0
        """The rank's number of steps when the latest iteration began."""
        self._steps_at_pass = 0
        """The rank's number of steps at its latest backward pass."""
        self._has_leftover = False
        """Whether the last epoch has ended in the middle of an accumulation."""
        worker.passes.listen(after_pass=self._after_pass, before_gradient=self._check_leftover)

    @property
    def _num_passes(self) -> int:
        """The number of this rank's backward passes since the sampler was created."""
        return self._worker.passes.count - self._passes_at_start

    @property
    def _now(self) -> int:
        """The number of backward passes so far, or of steps for a script that sets the gradients itself."""
        return max(self._num_passes, self._worker.batch_queue.num_steps)

    def watch(self, batches: Iterator[list[int]]) -> Iterator[list[int]]:
        """Yields the batches and only counts them, for a sampler whose every iteration begins an epoch anew."""
        self._last = draws = _Draws(0)
        self._drawn_by_pass = []
        for batch in batches:
            draws.num_drawn += 1
            yield batch

    def continue_with(self, batches: Iterator[list[int]]) -> Iterator[list[int]]:
        """Yields the batches that the last iteration has left unused, and then the new ones.

        It is for a sampler whose every iteration continues where the last one has stopped. If the last one was
        exhausted, this warns of its unused batches, and records for `_check_leftover` whether it ended without a step.
        """
        if not self._last.is_complete:
            self._unused.extendleft(reversed(self._last.take_unused(self._now)))
        # Without backward passes, the time counts steps, and a step may use several batches. The warning then
        # needs an epoch in which the time has not advanced at all.
        elif self._last.num_unused(self._now) and (self._num_passes or self._now == self._last.start):
            warnings.warn(
                f"batches of the {self._sampler}'s last epoch were drawn without any training by its optimizer, and do "
                "not come again: train on all of them, and use another loader for anything else",
                stacklevel=1,
            )
        num_steps = self._worker.batch_queue.num_steps
        steps_of_last = num_steps - self._steps_at_start
        # A script that draws clearly more batches than it takes steps accumulates gradients.
        accumulates = steps_of_last > 0 and self._last.num_drawn > _MAX_BATCHES_PER_PASS * steps_of_last
        no_step_since_pass = self._steps_at_pass == num_steps
        self._has_leftover = self._last.is_complete and accumulates and no_step_since_pass
        self._last = draws = _Draws(self._now)
        self._steps_at_start = num_steps
        self._drawn_by_pass = []
        while True:
            batch = self._unused.popleft() if self._unused else next(batches, None)
            if batch is None:
                break
            draws.add(batch, self._now)
            yield batch
            if self._last is not draws:  # Another iteration has run during the `yield`.
                self._return_to(draws)
        draws.is_complete = True

    def _return_to(self, outer: _Draws) -> None:
        """Resumes the interrupted iteration `outer`, and takes back the unused batches of the one that interrupted."""
        inner = self._last
        # Passes after the inner iteration's last draw count as training on the outer one's batches.
        time_of_last_draw = inner.times[-1] if inner.times else inner.start
        self._unused.extend(inner.take_unused(time_of_last_draw))
        # The inner iterator took the outer one for abandoned, but that one's loader still has what it drew ahead.
        self._unused = deque(batch for batch in self._unused if batch not in outer.taken)
        self._last = outer

    def _check_leftover(self) -> None:
        """Warns if the script has cleared the gradients that the last epoch had accumulated without a step.

        It runs before a backward pass stores its gradients, and checks only the first pass of an iteration.
        """
        if self._has_leftover and all(parameter.grad is None for parameter in self._worker.parameters):
            warnings.warn(
                f"a {self._sampler} may give a rank any number of batches in an epoch, and the script has dropped the "
                "gradients of the last ones: take a step with them when the loop ends, or keep them for the next step",
                stacklevel=1,
            )
        self._has_leftover = False

    def _after_pass(self) -> None:
        """Records a backward pass, and warns if an iteration's first passes have each taken several batches."""
        self._steps_at_pass = self._worker.batch_queue.num_steps
        drawn = self._drawn_by_pass
        if len(drawn) > _NUM_COMPARED_PASSES:  # This iteration has been checked.
            return
        drawn.append(self._last.num_drawn)
        # The count starts at the first pass, which leaves out what a loader has drawn ahead at the start.
        num_passes = len(drawn) - 1
        num_batches = drawn[-1] - drawn[0]
        if num_passes == _NUM_COMPARED_PASSES and num_batches > _MAX_BATCHES_PER_PASS * num_passes:
            warnings.warn(
                f"the script draws several batches from its {self._sampler} for each backward pass. If it or a library "
                "shards the loader, the other batches are lost: each rank must train on all that it gets",
                stacklevel=1,
            )
