"""Locked vectors over one-sided MPI: a change costs the vector's owner nothing but what its network carries.

Owns the lock and the order of the calls. A lock is a queue of ranks (Mellor-Crummey and Scott 1991): its owner knows
the last one, each knows who comes after it, and whoever is done tells that one. So who waits looks at its own memory.
Questions to the owner would wait behind the vectors on slow links, and `MPI_Win_lock` in MPI, where no signal can
enter. A change is

    join the queue; wait for one's turn; get; the function; put; flush; tell the next

in a helper thread (`helper_thread.py`), one step after another of all changes that are under way.

Both ends of a transfer need to enter MPI now and then; see `push_sum_window.py`.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import mpi4py
import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.locked_vectors import LockedVectors, failed
from pushreduce.communication.interface.mailbox import WaitUntil
from pushreduce.communication.mpi.helper_thread import HelperThread
from pushreduce.communication.mpi.rma.windows import make_windows

mpi4py.rc.initialize = False  # whoever opens vectors has started MPI, with what it needs in the environment
from mpi4py import MPI  # noqa: E402

_COUNTER = MPI.INT64_T
_LAST, _CHANGED = 0, 1
"""Counters of a vector: the last rank in its queue, counted from 1 (0: nobody is), and its changes that are over."""
_PLACES = 2
"""From here on two counters for each vector's queue, of this rank's place in it: see `_next` and `_turn`."""
_TYPES = {np.dtype(np.float32): MPI.FLOAT, np.dtype(np.float64): MPI.DOUBLE}


@dataclass(eq=False)
class _Change:
    vectors: VectorWindows
    owner: int
    function: Callable[[Any], bool]
    number: int = -1
    is_done: bool = False
    failure: Exception | None = None
    """What the function has raised."""

    def done(self) -> bool:
        if not self.is_done and (failure := self.failure or self.vectors.failure) is not None:
            raise failed(self.vectors.rank) from failure
        return self.is_done


class VectorWindows(LockedVectors):
    """See `LockedVectors`. MPI runs at MPI_THREAD_MULTIPLE. Collective; until `free()` the windows are locked, shared.

    Args:
        communicator: of all ranks; duplicated.
        own: this rank's vector at the beginning, float32 or float64 [num_elements].
        wait_until: the communicator's.
        view: what functions get for a vector, in its memory; default: the array itself.

    Raises:
        OutOfWindowMemoryError: on all ranks alike, where a host's shared memory is too small.
        ValueError: on all ranks alike, where no window can be made.
    """

    def __init__(
        self,
        communicator: MPI.Intracomm,
        own: NDArray[Any],
        *,
        wait_until: WaitUntil,
        view: Callable[[NDArray[Any]], Any] = lambda vector: vector,
    ) -> None:
        assert own.dtype in _TYPES, f"vectors of {own.dtype}"
        assert MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self.rank, self._dtype, self._view = communicator.rank, own.dtype, view
        self._communicator, self._wait_until = communicator.Dup(), wait_until
        try:
            num_bytes = max(own.nbytes, own.itemsize)  # no window is empty
            self._vectors, self._counters, _ = make_windows(
                self._communicator, num_bytes, _PLACES + 2 * communicator.size, shared=False
            )
        except ValueError:  # on all ranks
            self._communicator.Free()
            raise
        sizes = np.empty(communicator.size, np.int64)
        self._communicator.Allgather(np.array([own.size], np.int64), sizes)
        self.num_elements = sizes.tolist()
        self._vectors.Lock_all(MPI.MODE_NOCHECK)  # nobody locks exclusively
        self._counters.Lock_all(MPI.MODE_NOCHECK)
        np.asarray(self._vectors.tomemory())[: own.nbytes].view(own.dtype)[:] = own
        self._own_counters = np.asarray(self._counters.tomemory()).view(np.int64)
        self._own_counters[:] = 0
        self._vectors.Sync()
        self._counters.Sync()
        self._queues: defaultdict[int, deque[_Change]] = defaultdict(deque)  # by owner
        self._steps: dict[_Change, Iterator[bool]] = {}  # of the first of each queue: what it has still to do
        self._asked: deque[_Change] = deque()  # by the main thread, for the helper thread
        self._buffers: defaultdict[int, list[NDArray[Any]]] = defaultdict(list)  # that are free, by size
        self._helper = HelperThread("vectors", self._tend, self._is_idle)
        self._complete(self._communicator.Ibarrier())  # all vectors are there
        self._helper.start()
        self._open = True

    @property
    def failure(self) -> BaseException | None:
        """What has ended the helper thread."""
        return self._helper.failure

    # -- the main thread -------------------------------------------------------------------------------------------

    def change(self, owner: int, function: Callable[[Any], bool]) -> _Change:
        if not self._open:
            raise RuntimeError("the vectors have been freed: open others")
        change = _Change(self, owner, function)
        self._asked.append(change)
        self._helper.wake()
        return change

    @property
    def num_changed(self) -> int:
        self._communicator.Iprobe()  # progress: who changes this rank's vector may need it
        self._counters.Sync()
        return int(self._own_counters[_CHANGED])

    def free(self) -> None:
        if not self._open:
            return
        self._open = False
        self._complete(self._communicator.Ibarrier())  # others may still change this rank's vector
        self._wait_until(lambda: self._is_idle() or self.failure is not None, math.inf)
        self._helper.close()
        del self._own_counters  # a view of the memory
        for window in (self._counters, self._vectors):
            window.Unlock_all()
            window.Free()
        self._buffers.clear()
        self._communicator.Free()

    def _is_idle(self) -> bool:
        return not self._asked and not self._steps

    def _complete(self, request: MPI.Request) -> None:
        self._wait_until(request.Test, math.inf)

    # -- the helper thread -----------------------------------------------------------------------------------------

    def _tend(self) -> bool:
        """Takes every change that is the first of its owner's one step further, if it can go; whether any went."""
        has_gone = False
        while self._asked:
            change = self._asked[0]
            self._queues[change.owner].append(change)
            if len(self._queues[change.owner]) == 1:
                self._steps[change] = self._carry_out(change)
            self._asked.popleft()  # not before it is among the steps: `_is_idle` looks at both
            has_gone = True
        for change, steps in list(self._steps.items()):
            for has_got_on in steps:
                if not has_got_on:
                    break
                has_gone = True
            else:
                has_gone = True
                self._end(change)
        return has_gone

    def _end(self, change: _Change) -> None:
        queue = self._queues[change.owner]
        queue.popleft()
        if queue:
            self._steps[queue[0]] = self._carry_out(queue[0])
        del self._steps[change]
        change.is_done = change.failure is None

    def _carry_out(self, change: _Change) -> Iterator[bool]:
        """Yields whether it has got on, wherever it might have to wait."""
        owner = change.owner
        yield from self._lock(change)
        size = self.num_elements[owner]
        buffer = self._buffers[size].pop() if self._buffers[size] else np.empty(size, self._dtype)
        yield from self._transfer(self._vectors.Rget, buffer, owner)
        try:
            has_changed = change.function(self._view(buffer))
        except Exception as error:
            change.failure = error  # raised where it is waited for; the vector stays locked
            return
        if has_changed:
            yield from self._transfer(self._vectors.Rput, buffer, owner)
            self._vectors.Flush(owner)
        self._buffers[size].append(buffer)
        yield from self._unlock(change)

    def _lock(self, change: _Change) -> Iterator[bool]:
        owner, own = change.owner, self.rank + 1
        if before := self._exchange(owner, _LAST, own):
            self._exchange(before - 1, _next(owner), own)
            while not (turn := self._take(_turn(owner))):
                yield False
            change.number = turn - 1
        else:
            change.number = self._exchange(owner, _CHANGED)

    def _unlock(self, change: _Change) -> Iterator[bool]:
        owner, own, num_changed = change.owner, self.rank + 1, change.number + 1
        if not (after := self._take(_next(owner))):
            self._exchange(owner, _CHANGED, num_changed)
            if self._exchange(owner, _LAST, 0, only_if=own) == own:
                return
            while not (after := self._take(_next(owner))):  # it has joined, and is about to say so
                yield False
        self._exchange(after - 1, _turn(owner), num_changed + 1)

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
        """One of this rank's own counters, which is 0 again afterwards. Another rank sets it once, and waits."""
        self._communicator.Iprobe()  # progress: what the other rank sets is on its way
        self._counters.Sync()
        if value := int(self._own_counters[index]):
            self._own_counters[index] = 0
            self._counters.Sync()
        return value

    def _exchange(
        self, rank: int, index: int, value: int | None = None, *, only_if: int | None = None
    ) -> int:
        """A counter of `rank` as it was, which is `value` afterwards, if one is given (and it was `only_if`)."""
        new, found = np.array([value or 0], np.int64), np.empty(1, np.int64)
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
    """The counter of who comes after this rank in the queue for the vector of `owner`, from 1; 0: nobody yet."""
    return _PLACES + 2 * owner


def _turn(owner: int) -> int:
    """The counter that says that it is this rank's turn there: 1 + the number of its change; 0: not yet."""
    return _PLACES + 2 * owner + 1
