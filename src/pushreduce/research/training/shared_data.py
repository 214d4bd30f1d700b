"""Lets the ranks share one stream of batches, of which each takes as many as it can train on (`--pace own`).

The stream is that of a single rank. The algorithm assigns the numbers 0, 1, 2, ... to the ranks. In a resumed
run, the first numbers stand for the batches that had been assigned but not used, and the stream continues after them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from typing import Any

from pushreduce.algorithms.worker.worker import Worker
from pushreduce.workloads.batches import Request
from pushreduce.workloads.interface import WholeStream


class SharedOrder:
    """An `Order` of the batches that are assigned to this rank. A position counts those batches."""

    stride = 1

    def __init__(self, whole: WholeStream, worker: Worker, batch_size: int) -> None:
        self._order = whole.batches.order
        self._samples_per_batch = whole.samples_per_batch
        self._worker = worker
        self.batch_size = batch_size
        self._origin = 0
        """The position in the whole stream from which places count batches."""
        self._samples_at_origin = 0.0
        self._places_left: list[int] = []
        self._next_place = 0
        """The places of the first numbers, and that of the number after them."""
        self._num_used = self._num_ahead = 0
        self._drawn: deque[int] = deque()
        """The numbers from position `_num_used` on that a loader has asked for."""

    def request(self, position: int) -> Request:
        # The ranks of a sharded host draw together, also if one has lost its loaders and no longer reads ahead.
        self._num_ahead = max(self._num_ahead if self._worker.sharded else 0, position - self._num_used)
        while len(self._drawn) <= self._num_ahead:
            # A host that must stop while it waits for the others gets none. Its last step is not saved.
            self._drawn.append(self._worker.batch_queue.draw() if self._worker.await_batch() else 0)
        place = self._place_of(self._drawn[position - self._num_used])
        return self._order.request(self._origin + place * self._order.stride)

    def state_at(self, position: int) -> dict[str, Any]:
        """Returns an empty state, because a rank's own means nothing without the others'. See `gather_state`."""
        return {}

    def resume(self, state: dict[str, Any]) -> int:
        return self._num_used

    def count_used(self) -> None:
        """Records that the model has been trained on the next batch."""
        self._worker.batch_queue.mark_used(self._drawn.popleft())
        self._num_used += 1

    def has_batch_before(self, samples: int) -> bool:
        """Returns whether this rank has a batch left that begins before that many samples of the stream.

        On a sharded host, it is enough that one rank has. The others then take their next batches early.
        """
        end = self.number_at(samples)
        (has_drawn,) = self._worker.on_any_shard(min(self._drawn, default=end) < end)
        return has_drawn or self._worker.await_batch(before=end)

    def may_get_batch_before(self, samples: int) -> bool:
        """Returns at once whether this rank has a batch that begins before `samples`, or may be assigned one."""
        end = self.number_at(samples)
        queue = self._worker.batch_queue
        return min([*self._drawn, queue.next_number]) < end or queue.awaits_assignment(end)

    def _place_of(self, number: int) -> int:
        beyond = number - len(self._places_left)
        return self._places_left[number] if beyond < 0 else self._next_place + beyond

    def number_at(self, samples: int) -> int:
        """Returns the first number whose batch begins at or after `samples`."""
        place = -int((self._samples_at_origin - samples + 0.5) // self._samples_per_batch)
        return bisect_left(self._places_left, place) + max(place - self._next_place, 0)

    def gather_state(self) -> dict[str, Any]:
        """Returns the state of all ranks as plain data, which suits any number of ranks. Call it after a drain."""
        queue = self._worker.batch_queue
        by_rank = self._worker.algorithm.communicator.allgather([*self._drawn, *queue.numbers])
        end = max(queue.end, len(self._places_left))
        numbers = sorted([*(number for own in by_rank for number in own), *range(queue.end, end + 1)])
        places = [self._place_of(number) for number in numbers]
        return {
            "order": self._order.state_at(self._origin + places[0] * self._order.stride),
            "samples": self._samples_at_origin + places[0] * self._samples_per_batch,
            "places": [place - places[0] for place in places],
            "batch_size": self.batch_size,
        }

    def restore(self, state: dict[str, Any] | None, samples: int) -> int:
        """Continues from a result of `gather_state`, before any batch is drawn. Returns the samples that will repeat.

        Args:
            state: it is None if the ranks had their own shards. The stream then skips `samples`.
            samples: the number of samples that the run has used.
        """
        if state is None:
            self._origin = round(samples / self._samples_per_batch * self._order.stride)
            self._samples_at_origin = samples
            return 0
        self._origin = self._order.resume(state["order"])
        self._samples_at_origin = state["samples"]
        if state["batch_size"] == self.batch_size:
            *self._places_left, self._next_place = state["places"]
            return 0
        # The stream continues from the first unused batch, so the later ones that were used come again.
        return max(round(samples - state["samples"]), 0)
