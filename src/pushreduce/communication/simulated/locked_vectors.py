"""The simulated cluster's locked vectors: lock, get, function, put and unlock, each a message in virtual time.

Owns who holds a vector and who waits for it. Does not own how long a message takes (`transport.py`). A vector is
garbage while a changed one is on its way back, so that whoever reads it without the lock is found out.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import torch

from pushreduce.communication.interface.locked_vectors import Function, LockedVectors, failed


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
    """One rank's end of the vectors of a simulated run; see `LockedVectors`.

    Args:
        own: this rank's vector at the beginning; copied.
        put, put_counter: as `Transport`'s.
        barrier: the communicator's.
    """

    def __init__(
        self,
        rank: int,
        own: torch.Tensor,
        *,
        put: Callable[[int, int, int, Callable[[], None]], None],
        put_counter: Callable[[int, int, Callable[[], None]], None],
        barrier: Callable[[], None],
    ) -> None:
        self.rank = rank
        self._vector = own.detach().clone()
        self._put, self._put_counter, self._barrier = put, put_counter, barrier
        self._all: Mapping[int, SimulatedVectors] = {}
        self._queue: deque[_Change] = deque()  # of this rank's vector; the first has the lock
        # Of this rank's, by owner, on the way.
        self._asked: defaultdict[int, deque[_Change]] = defaultdict(deque)
        self._num_changed = 0
        self._num_granted = 0  # of this rank's vector
        self._num_in_flight = 0  # of this rank's changes
        self._open = True

    def connect(self, all_vectors: Mapping[int, SimulatedVectors]) -> None:
        """Makes all ranks' ends, by rank, known to this one."""
        self._all = all_vectors
        self.num_elements = [all_vectors[rank]._vector.numel() for rank in range(len(all_vectors))]

    def change(self, owner: int, function: Function) -> _Change:
        if not self._open:
            raise RuntimeError("the vectors have been freed: open others")
        change, vectors = _Change(self, function), self._all[owner]
        self._num_in_flight += 1

        def ask() -> None:
            # In order, though nothing else orders two messages.
            vectors._queue.append(self._asked[owner].popleft())
            if len(vectors._queue) == 1:
                vectors._grant()

        self._asked[owner].append(change)
        self._put_counter(self.rank, owner, ask)
        return change

    def _grant(self) -> None:
        """The first in the queue gets this rank's vector."""
        changer = self._queue[0].changer
        self._queue[0].number, self._num_granted = self._num_granted, self._num_granted + 1
        self._put(self.rank, changer.rank, self._vector.nbytes, self._got)

    def _got(self) -> None:
        change = self._queue[0]
        rank = change.changer.rank
        copy = self._vector.clone()
        try:
            has_changed = change.function(copy)
        except Exception as error:
            change.failure = error  # raised where it is waited for; the vector stays locked
            return
        if has_changed:
            self._vector.fill_(torch.nan)
            self._put(rank, self.rank, copy.nbytes, partial(self._release, copy))
        else:
            self._put_counter(rank, self.rank, partial(self._release, self._vector))

    def _release(self, vector: torch.Tensor) -> None:
        self._vector = vector
        change = self._queue.popleft()
        self._num_changed += 1
        change.is_done = True
        change.changer._num_in_flight -= 1
        if self._queue:
            self._grant()

    @property
    def num_changed(self) -> int:
        return self._num_changed

    def free(self) -> None:
        if self._open:
            self._open = False
            assert not self._num_in_flight, f"rank {self.rank} frees its vectors with a change under way"
            self._barrier()
