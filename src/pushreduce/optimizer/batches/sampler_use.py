"""Hands out again those batches of a `SharedBatchSampler` that a loader has drawn ahead, and then dropped.

A sampler cannot see which batch the script holds. All that it sees is how its draws alternate with the backward passes.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from fractions import Fraction
from itertools import pairwise

from pushreduce.optimizer.guards.worker import GuardedWorker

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
    """Follows the iterations over one sampler. When a new one begins, the last one is in one of three states:

    - Exhausted: it has yielded all its batches, and none comes again.
    - Abandoned: the script has left its loop early. The new iteration begins with the batches that were drawn ahead.
    - Interrupted: the script will return to it. It is treated as abandoned until it resumes (`_return_to`).

    For example, a loader has drawn the batches 0 to 4, and the script has trained on 0 to 2. A new iteration then
    yields 3, 4, 5 and so on. If the script only looks at these three and returns to the first iteration, that one
    continues with 5, because its loader still holds 3 and 4.
    """

    def __init__(self, worker: GuardedWorker) -> None:
        self._worker = worker
        self._unused = deque[list[int]]()
        """The batches that abandoned iterators have drawn but the script has not used. They are handed out first."""
        self._last = _Draws(0)
        """The draws of the iteration that has most recently begun or resumed."""
        self._passes_at_start = worker.passes.count
        worker.passes.listen(lambda: None)  # The counter runs only while it has a listener.

    @property
    def _now(self) -> int:
        """The number of backward passes so far, or of steps for a script that sets the gradients itself."""
        return max(self._worker.passes.count - self._passes_at_start, self._worker.batch_queue.num_steps)

    def continue_with(self, batches: Iterator[list[int]]) -> Iterator[list[int]]:
        """Yields the batches that the last iteration has left unused, and then the new ones."""
        if not self._last.is_complete:
            self._unused.extendleft(reversed(self._last.take_unused(self._now)))
        self._last = draws = _Draws(self._now)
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
