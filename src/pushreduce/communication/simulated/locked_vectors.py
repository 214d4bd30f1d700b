"""The locked vectors of a simulated cluster, in which the lock, get, put and unlock are messages in virtual time.

This module tracks which rank holds each vector and which ranks wait for it. `transport.py` decides how long a message
takes. A vector is NaN while its new value is in flight, so that a read without the lock is noticed.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import torch

from pushreduce.communication.interface.locked_vectors import Function, LockedVectors, failed
from pushreduce.communication.simulated.exchange import Exchange


@dataclass(eq=False)
class _Change:
    changer: SimulatedVectors
    function: Function
    number: int = -1
    is_done: bool = False
    failure: Exception | None = None

    def done(self) -> bool:
        if self.failure is not None:
            raise failed(self.changer.rank) from self.failure
        return self.is_done


class SimulatedVectors(LockedVectors):
    """One rank's side of the `LockedVectors` of a simulated run.

    Args:
        own: the initial value of this rank's vector, which is copied to CPU memory.
        exchange: carries the messages between the communicator's ranks.
        barrier: the communicator's barrier.
    """

    def __init__(self, rank: int, own: torch.Tensor, exchange: Exchange, barrier: Callable[[], None]) -> None:
        self.rank = rank
        self._vector = self._latest = own.detach().to("cpu", copy=True)
        self._exchange = exchange
        self._barrier = barrier
        self._all: Mapping[int, SimulatedVectors] = {}
        self._queue: deque[_Change] = deque()  # for this rank's vector; the first holds the lock
        # This rank's lock requests that are in flight, by owner.
        self._requested: defaultdict[int, deque[_Change]] = defaultdict(deque)
        self._num_changed = 0
        self._num_in_flight = 0  # unfinished changes that this rank has started
        self._open = True

    def connect(self, all_vectors: Mapping[int, SimulatedVectors]) -> None:
        """Connects this object to those of all ranks, which are given by rank."""
        self._all = all_vectors
        self.num_elements = [all_vectors[rank]._vector.numel() for rank in range(len(all_vectors))]

    def change(self, owner: int, function: Function) -> _Change:
        if not self._open:
            raise RuntimeError("the vectors have been freed: open new ones")
        change = _Change(self, function)
        vectors = self._all[owner]
        self._num_in_flight += 1

        def enqueue() -> None:
            # Keep the requests in order, although the transport may reorder messages.
            vectors._queue.append(self._requested[owner].popleft())
            if len(vectors._queue) == 1:
                vectors._grant()

        self._requested[owner].append(change)
        self._exchange.put_counter(self.rank, owner, enqueue)
        return change

    def _grant(self) -> None:
        """Sends this rank's vector to the first rank in the queue."""
        changer = self._queue[0].changer
        self._queue[0].number = self._num_changed
        self._exchange.put(self.rank, changer.rank, self._vector.nbytes, self._got)

    def _got(self) -> None:
        change = self._queue[0]
        rank = change.changer.rank
        copy = self._vector.clone()
        try:
            has_changed = change.function(copy)
        except Exception as error:
            change.failure = error  # `done()` raises it, and the vector stays locked.
            return
        change.changer._count_change(self.rank, copy.nbytes, has_changed)
        if has_changed:
            self._latest = copy
            self._vector.fill_(torch.nan)
            self._exchange.put(rank, self.rank, copy.nbytes, partial(self._release, copy))
        else:
            self._exchange.put_counter(rank, self.rank, partial(self._release, self._vector))

    def _release(self, vector: torch.Tensor) -> None:
        self._vector = vector
        change = self._queue.popleft()
        self._num_changed += 1
        change.is_done = True
        change.changer._num_in_flight -= 1
        if self._queue:
            self._grant()

    def peek(self) -> torch.Tensor:
        return self._latest

    @property
    def num_changed(self) -> int:
        return self._num_changed

    def free(self) -> None:
        if self._open:
            self._open = False
            assert not self._num_in_flight, f"rank {self.rank} frees its vectors with a change in flight"
            self._barrier()
