"""Locked vectors over one-sided MPI. A change costs the vector's owner only network traffic.

Each vector has a queue lock (Mellor-Crummey and Scott 1991). The owner stores the last rank in the queue, each rank
stores its successor, and a rank that is done notifies that successor. A waiting rank thus polls only its own memory.
Polling the owner would queue behind the vectors on slow links, and `MPI_Win_lock` would block inside MPI, where signal
handlers cannot run. A change consists of these steps:

    join the queue, wait for the lock, get, apply the function, put, flush, notify the successor

A helper thread (`helper_thread.py`) interleaves the steps of all changes in flight. Both ends of a transfer must call
MPI regularly, as `push_sum_window.py` explains.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.locked_vectors import LockedVectors, failed
from pushreduce.communication.interface.mailbox import WaitUntil
from pushreduce.communication.mpi.helper_thread import HelperThread
from pushreduce.communication.mpi.library import MPI
from pushreduce.communication.mpi.rma.windows import make_windows

_COUNTER = MPI.INT64_T
_LAST, _CHANGED = 0, 1
"""A vector's counters: 1 + the last rank in its queue (0 if the queue is empty), and its completed changes."""
_PLACES = 2
"""From this index on, two counters per vector hold this rank's place in that queue. See `_next` and `_turn`."""
_TYPES = {np.dtype(np.float32): MPI.FLOAT, np.dtype(np.float64): MPI.DOUBLE}


@dataclass(eq=False)
class _Change:
    vectors: VectorWindows
    owner: int
    function: Callable[[Any], bool]
    number: int = -1
    is_done: bool = False
    failure: Exception | None = None
    """The exception that the function raised, if any."""

    def done(self) -> bool:
        if not self.is_done and (failure := self.failure or self.vectors.failure) is not None:
            raise failed(self.vectors.rank) from failure
        return self.is_done


class VectorWindows(LockedVectors):
    """`LockedVectors` over MPI windows, which hold a shared lock until `free()`. The constructor is collective.

    MPI must run with MPI_THREAD_MULTIPLE.

    Args:
        communicator: the MPI communicator of all ranks, which is duplicated.
        own: the initial value of this rank's vector, as float32 or float64 [num_elements].
        wait_until: the communicator's `wait_until`.
        view: wraps an array, without a copy, before it is passed to a function. By default the array itself is passed.

    Raises:
        OutOfWindowMemoryError: on all ranks, if a host has too little shared memory.
        ValueError: on all ranks, if a window cannot be created.
    """

    def __init__(
        self,
        communicator: MPI.Intracomm,
        own: NDArray[Any],
        *,
        wait_until: WaitUntil,
        view: Callable[[NDArray[Any]], Any] = lambda vector: vector,
    ) -> None:
        assert own.dtype in _TYPES, f"vectors of {own.dtype} are not supported"
        assert MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self.rank = communicator.rank
        self._dtype = own.dtype
        self._view = view
        self._communicator = communicator.Dup()
        self._wait_until = wait_until
        try:
            num_bytes = max(own.nbytes, own.itemsize)  # Avoid an empty window.
            self._vectors, self._counters, _ = make_windows(
                self._communicator, num_bytes, _PLACES + 2 * communicator.size, shared=False
            )
        except ValueError:  # It is raised on all ranks.
            self._communicator.Free()
            raise
        sizes = np.empty(communicator.size, np.int64)
        self._communicator.Allgather(np.array([own.size], np.int64), sizes)
        self.num_elements = sizes.tolist()
        self._vectors.Lock_all(MPI.MODE_NOCHECK)  # No rank takes an exclusive lock.
        self._counters.Lock_all(MPI.MODE_NOCHECK)
        np.asarray(self._vectors.tomemory())[: own.nbytes].view(own.dtype)[:] = own
        self._own_counters = np.asarray(self._counters.tomemory()).view(np.int64)
        self._own_counters[:] = 0
        self._vectors.Sync()
        self._counters.Sync()
        # Each change with its remaining steps. `change` appends, and the helper thread removes.
        self._in_flight: list[tuple[_Change, Iterator[bool]]] = []
        self._buffers: defaultdict[int, list[NDArray[Any]]] = defaultdict(list)  # free buffers by size
        self._helper = HelperThread("vectors", self._progress, lambda: not self._in_flight)
        self._complete(self._communicator.Ibarrier())  # Wait until all vectors are initialised.
        self._helper.start()
        self._open = True

    @property
    def failure(self) -> BaseException | None:
        """The exception that ended the helper thread, if any."""
        return self._helper.failure

    # -- the main thread -------------------------------------------------------------------------------------------

    def change(self, owner: int, function: Callable[[Any], bool]) -> _Change:
        if not self._open:
            raise RuntimeError("the vectors have been freed: open new ones")
        change = _Change(self, owner, function)
        self._in_flight.append((change, self._run_change(change)))
        self._helper.wake()
        return change

    def peek(self) -> Any:
        self._vectors.Sync()
        return self._view(np.frombuffer(self._vectors.tomemory(), self._dtype, self.num_elements[self.rank]))

    @property
    def num_changed(self) -> int:
        self._communicator.Iprobe()  # Let MPI progress other ranks' changes of this vector.
        self._counters.Sync()
        return int(self._own_counters[_CHANGED])

    def free(self) -> None:
        if not self._open:
            return
        self._open = False
        self._complete(self._communicator.Ibarrier())  # Other ranks may still be changing this vector.
        self._wait_until(lambda: not self._in_flight or self.failure is not None, math.inf)
        self._helper.close()
        del self._own_counters  # It is a view of the window.
        for window in (self._counters, self._vectors):
            window.Unlock_all()
            window.Free()
        self._buffers.clear()
        self._communicator.Free()

    def _complete(self, request: MPI.Request) -> None:
        self._wait_until(request.Test, math.inf)

    # -- the helper thread -----------------------------------------------------------------------------------------

    def _progress(self) -> bool:
        """Advances the first change for each owner as far as possible, and returns whether any made progress."""
        occupied = set()
        has_progressed = False
        for change, steps in list(self._in_flight):
            if change.owner in occupied:
                continue
            occupied.add(change.owner)
            for has_advanced in steps:
                if not has_advanced:
                    break
                has_progressed = True
            else:
                has_progressed = True
                self._in_flight.remove((change, steps))
                change.is_done = change.failure is None
        return has_progressed

    def _run_change(self, change: _Change) -> Iterator[bool]:
        """Runs a change as a generator. Wherever it may have to wait, it yields whether it has made progress."""
        owner = change.owner
        yield from self._lock(change)
        size = self.num_elements[owner]
        buffer = self._buffers[size].pop() if self._buffers[size] else np.empty(size, self._dtype)
        yield from self._transfer(self._vectors.Rget, buffer, owner)
        try:
            has_changed = change.function(self._view(buffer))
        except Exception as error:
            change.failure = error  # `done()` raises it, and the vector stays locked.
            return
        self._count_change(owner, buffer.nbytes, has_changed)
        if has_changed:
            yield from self._transfer(self._vectors.Rput, buffer, owner)
            self._vectors.Flush(owner)
        self._buffers[size].append(buffer)
        yield from self._unlock(change)

    def _lock(self, change: _Change) -> Iterator[bool]:
        owner = change.owner
        own = self.rank + 1
        if predecessor := self._exchange(owner, _LAST, own):
            self._exchange(predecessor - 1, _next(owner), own)
            while not (turn := self._take(_turn(owner))):
                yield False
            change.number = turn - 1
        else:
            change.number = self._exchange(owner, _CHANGED)

    def _unlock(self, change: _Change) -> Iterator[bool]:
        owner = change.owner
        own = self.rank + 1
        num_changed = change.number + 1
        if not (successor := self._take(_next(owner))):
            self._exchange(owner, _CHANGED, num_changed)
            if self._exchange(owner, _LAST, 0, only_if=own) == own:
                return
            # A successor has joined the queue and is about to register.
            while not (successor := self._take(_next(owner))):
                yield False
        self._exchange(successor - 1, _turn(owner), num_changed + 1)

    def _transfer(
        self, begin: Callable[..., MPI.Request], buffer: NDArray[Any], owner: int
    ) -> Iterator[bool]:
        if not buffer.size:
            return
        kind = _TYPES[self._dtype]
        request = begin([buffer, kind], owner, (0, buffer.size, kind))
        while not request.Test():
            yield False
        yield True

    def _take(self, index: int) -> int:
        """Reads and resets one of this rank's counters. Another rank sets such a counter once and then waits."""
        self._communicator.Iprobe()  # Let MPI progress the other rank's write.
        self._counters.Sync()
        if value := int(self._own_counters[index]):
            self._own_counters[index] = 0
            self._counters.Sync()
        return value

    def _exchange(
        self, rank: int, index: int, value: int | None = None, *, only_if: int | None = None
    ) -> int:
        """Atomically reads a counter on `rank`, stores `value` if it is given, and returns the old value.

        With `only_if`, it stores only if the counter has that value.
        """
        new = np.array([value or 0], np.int64)
        found = np.empty(1, np.int64)
        if only_if is None:
            operation = MPI.NO_OP if value is None else MPI.REPLACE
            self._counters.Fetch_and_op([new, 1, _COUNTER], [found, 1, _COUNTER], rank, index, op=operation)
        else:
            old = np.array([only_if], np.int64)
            self._counters.Compare_and_swap(
                [new, 1, _COUNTER], [old, 1, _COUNTER], [found, 1, _COUNTER], rank, index
            )
        self._counters.Flush(rank)
        return int(found[0])


def _next(owner: int) -> int:
    """Returns the index of the counter that holds 1 + this rank's successor in the queue of `owner`, or 0 if none."""
    return _PLACES + 2 * owner


def _turn(owner: int) -> int:
    """Returns the index of the counter that hands this rank the lock. It holds 1 + the change's number, or 0 before."""
    return _PLACES + 2 * owner + 1
