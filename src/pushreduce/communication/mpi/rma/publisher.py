"""The mailbox's helper thread, which flushes and publishes messages while the main thread computes.

MPI does not order the bytes within a put, so a message is published in four steps: put the whole message, flush, write
its number to the receiver's counter with an atomic Accumulate, and flush again. The main thread starts the put if it
can, and the helper thread does the rest.

A flush spins and takes a core away from computation, so the thread polls a put's requests with pauses and flushes only
when they are complete. A flush also waits for everything that is in flight to its target. A put therefore starts only
after the previous message to the same receiver is published, and other counters are normally set between puts.

All traffic between two hosts goes through one connection in order, so a rank's reply to a flush waits behind the data
that this rank is sending. Messages are therefore sent in parts, a few at a time, which makes D-PSGD faster on a
slow network. `SendWindow` keeps enough parts in flight to fill a long round trip.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from pushreduce.communication.interface.mailbox import Bytes
from pushreduce.communication.mpi.helper_thread import HelperThread
from pushreduce.communication.mpi.library import MPI
from pushreduce.communication.mpi.rma.window_memory import WindowMemory


@dataclass(eq=False)
class Put:
    """A message in flight to one receiver, which has not been published yet."""

    to: int
    slot: tuple[int, int]
    round_number: int
    buffer: Bytes
    """The borrowed send buffer, which the puts to all receivers of the message share."""
    parts: deque[slice] | None = None
    """The parts of the buffer that have not been started. It is None until the put starts."""
    num_at_a_time: int = 1
    """The number of parts that may be in flight at once. It already grows before the first part is sent."""
    requests: list[MPI.Request] = field(default_factory=list)
    """The requests of the parts in flight."""
    start_times: list[float] = field(default_factory=list)
    """The `time.perf_counter()` at which each of them started."""


class SendWindow:
    """The number of parts that should be in flight to one receiver, learnt from how long each takes.

    While parts take hardly longer than the quickest one did, nothing is queueing, so the link has room for more.
    """

    _LEAST_PARTS = 4
    _MOST_PARTS = 64

    def __init__(self) -> None:
        self.num_parts = self._LEAST_PARTS
        self._shortest_seconds = math.inf

    def observe(self, seconds: float) -> None:
        """Takes the time that a part has needed into account."""
        self._shortest_seconds = min(self._shortest_seconds, seconds)
        if seconds < 1.5 * self._shortest_seconds:
            self.num_parts = min(self.num_parts + 1, self._MOST_PARTS)
        elif seconds > 3 * self._shortest_seconds:
            self.num_parts = max(self.num_parts - 1, self._LEAST_PARTS)


@dataclass(eq=False)
class PendingCounter:
    """A pending write to a counter on rank `to`: a grant, or an empty message that waits for its round's grant."""

    to: int
    index: int
    value: int
    awaited_round: int | None = None


class Publisher:
    """Sends and publishes messages as the module docstring describes. The main thread calls the public methods.

    Args:
        memory: the windows, which the helper thread uses until `close()`.
        is_granted: takes a round and a receiver, and returns whether the message may be written. Both threads call it.
        give_back: is called in the helper thread with each buffer that no put is reading any more.
    """

    def __init__(
        self,
        memory: WindowMemory,
        is_granted: Callable[[int, int], bool],
        give_back: Callable[[Bytes], object],
    ) -> None:
        self._memory = memory
        self._is_granted = is_granted
        self._give_back = give_back
        self._puts: list[Put] = []  # The main thread appends to both lists, and the helper thread removes.
        self._owed: list[PendingCounter] = []
        self._windows: defaultdict[int, SendWindow] = defaultdict(SendWindow)
        self._helper = HelperThread("mailbox", self._progress, lambda: not self._puts and not self._owed)
        self._helper.start()

    @property
    def failure(self) -> BaseException | None:
        """The exception that ended the helper thread, if any."""
        return self._helper.failure

    # -- the main thread -------------------------------------------------------------------------------------------

    def send(self, puts: Sequence[Put]) -> None:
        """Queues the puts of one message, one per receiver, to be sent and published."""
        occupied = {put.to for put in list(self._puts)}
        for put in puts:
            if put.to not in occupied:
                self._begin(put)
        self._puts.extend(puts)
        self._helper.wake()

    def queue_counter(self, owed: PendingCounter) -> None:
        """Queues a counter to be set as soon as that is allowed."""
        self._owed.append(owed)
        self._helper.wake()

    def has_puts(self) -> bool:
        """Returns whether any message is in flight."""
        return bool(self._puts)

    def is_idle(self) -> bool:
        """Returns whether nothing is in flight or due. It ignores empty messages, whose grants may never come."""
        return not self._puts and all(owed.awaited_round is not None for owed in list(self._owed))

    def close(self) -> None:
        """Stops the helper thread. No message may be in flight."""
        self._helper.close()
        assert not self._puts, "a message is still in flight"

    def _begin(self, put: Put) -> None:
        put.parts = deque(self._memory.parts_of(put.buffer))
        self._advance(put)

    def _advance(self, put: Put) -> bool:
        """Starts further parts of a put, and returns whether the whole message has been sent."""
        assert put.parts is not None
        window = self._windows[put.to]
        now = time.perf_counter()
        # The parts share a connection, so they complete in order. Each test may sleep, so there should be few.
        while put.requests and put.requests[0].Test():
            del put.requests[0]
            window.observe(now - put.start_times.pop(0))
        if put.parts and not put.requests:  # The link is faster than the polling and may have been idle.
            put.num_at_a_time *= 4
        while put.parts and len(put.requests) < max(put.num_at_a_time, window.num_parts):
            part = put.parts.popleft()
            put.requests.append(self._memory.begin_put(put.buffer, part, put.to, put.slot))
            put.start_times.append(now)
        return not put.requests

    # -- the helper thread -----------------------------------------------------------------------------------------

    def _progress(self) -> bool:
        has_published = self._progress_puts()
        num_set = 0
        for to in {owed.to for owed in list(self._owed)}:
            if all(put.to != to for put in list(self._puts)):
                num_set += self._set_due_counters(to)
        return has_published or num_set > 0

    def _progress_puts(self) -> bool:
        """Starts the puts that are next in line, publishes the completed ones, and returns whether there were any."""
        occupied = set()
        has_published = False
        for put in list(self._puts):
            if put.to in occupied:
                continue
            if put.parts is None:
                self._begin(put)
            if not self._advance(put):
                occupied.add(put.to)
                continue
            self._publish(put)
            self._set_due_counters(put.to)  # Do this before the next put to that rank can start.
            self._puts.remove(put)
            if all(other.buffer is not put.buffer for other in list(self._puts)):
                self._give_back(put.buffer)
            has_published = True
        return has_published

    def _publish(self, put: Put) -> None:
        self._memory.flush(put.to)
        self._memory.set_counter(put.to, self._memory.arrived_index(put.slot), put.round_number + 1)

    def _set_due_counters(self, to: int) -> int:
        """Sets the counters that are due on rank `to` and returns their number. No put to it may be in flight."""
        num_set = 0
        for owed in list(self._owed):
            if owed.to == to and (owed.awaited_round is None or self._is_granted(owed.awaited_round, to)):
                self._memory.set_counter(to, owed.index, owed.value)
                self._owed.remove(owed)
                num_set += 1
        return num_set
