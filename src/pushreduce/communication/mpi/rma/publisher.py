"""The helper thread of a mailbox: it flushes and publishes while the main thread computes.

Owns what is on its way and what is owed to other ranks, and when each may go. A message is published in this order,
since MPI orders nothing inside one put: put of all of it; Flush; then its number into the receiver's counter, by an
atomic Accumulate; Flush. The main thread begins the put where it can, the helper thread does the rest. A Flush spins,
and takes a core from computation: so that thread sleeps between looks at a put's requests, and flushes when they are
done. And a Flush waits for all that is on its way to a rank: a put begins when the message before it, to the same
receiver, has been published, and other counters are set between puts to their rank, as a rule.

Between two hosts all goes over one connection, in order: what a rank answers to a Flush waits for what it is sending
itself. So a message goes in parts, few at a time: on a slow network that makes D-PSGD 15 % faster
(experiments/speed/networks).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import mpi4py

from pushreduce.communication.interface.mailbox import Bytes
from pushreduce.communication.mpi.helper_thread import HelperThread
from pushreduce.communication.mpi.rma.window_memory import WindowMemory

mpi4py.rc.initialize = False  # whoever makes a mailbox has started MPI, with what it needs in the environment
from mpi4py import MPI  # noqa: E402


@dataclass(eq=False)
class Put:
    """A message on its way to one receiver, which has not been told of it yet."""

    to: int
    slot: tuple[int, int]
    round_number: int
    buffer: Bytes
    """Lent; shared by the receivers of a message."""
    parts: deque[slice] | None = None
    """Of the buffer, that have not been begun; None: no part has."""
    num_at_a_time: int = 1
    """Parts that may be on their way; grows before the first, too."""
    requests: list[MPI.Request] = field(default_factory=list)
    """Theirs."""


@dataclass(eq=False)
class Owed:
    """A counter to be set at `to`: a grant, or an empty message, which waits until its round is granted."""

    to: int
    index: int
    value: int
    awaited_round: int | None = None


class Publisher:
    """See above. Its methods are the main thread's, but those of the helper thread.

    Args:
        memory: the windows; the thread uses them until `close()`.
        is_granted: (round, receiver) -> whether the message of the round may be written; both threads may ask.
        give_back: takes buffers that no put reads any more; called in the helper thread.
    """

    def __init__(
        self,
        memory: WindowMemory,
        is_granted: Callable[[int, int], bool],
        give_back: Callable[[Bytes], object],
    ) -> None:
        self._memory, self._is_granted, self._give_back = memory, is_granted, give_back
        self._puts: list[Put] = []  # the main thread appends to both lists, the helper thread removes
        self._owed: list[Owed] = []
        self._helper = HelperThread("mailbox", self._tend, lambda: not self._puts and not self._owed)
        self._helper.start()

    @property
    def failure(self) -> BaseException | None:
        """What has ended the thread."""
        return self._helper.failure

    # -- the main thread -------------------------------------------------------------------------------------------

    def send(self, puts: Sequence[Put]) -> None:
        """Has the receivers of one message get it, and be told of it."""
        occupied = {put.to for put in list(self._puts)}
        for put in puts:
            if put.to not in occupied:
                self._begin(put)
        self._puts.extend(puts)
        self._helper.wake()

    def owe(self, owed: Owed) -> None:
        """Has the counter set as soon as it may be."""
        self._owed.append(owed)
        self._helper.wake()

    def has_puts(self) -> bool:
        """Whether any message is on its way."""
        return bool(self._puts)

    def is_idle(self) -> bool:
        """Whether nothing is on its way or due; whoever owes an empty message may not be granted it any more."""
        return not self._puts and all(owed.awaited_round is not None for owed in list(self._owed))

    def close(self) -> None:
        """Ends the thread; no message may be on its way."""
        self._helper.close()
        assert not self._puts, "a message is under way"

    def _begin(self, put: Put) -> None:
        put.parts = deque(self._memory.parts)
        self._go_on(put)

    def _go_on(self, put: Put) -> bool:
        """Begins further parts; whether all of the message has left."""
        assert put.parts is not None
        put.requests = [request for request in put.requests if not request.Test()]
        if put.parts and not put.requests:  # the link may have been idle: it is faster than these looks
            put.num_at_a_time *= 4
        while put.parts and len(put.requests) < put.num_at_a_time:
            part = put.parts.popleft()
            put.requests.append(self._memory.begin_put(put.buffer, part, put.to, put.slot))
        return not put.requests

    # -- the helper thread -----------------------------------------------------------------------------------------

    def _tend(self) -> bool:
        has_published, num_paid = self._tend_puts(), 0
        for to in {owed.to for owed in list(self._owed)}:
            if all(put.to != to for put in list(self._puts)):
                num_paid += self._pay(to)
        return has_published or num_paid > 0

    def _tend_puts(self) -> bool:
        """Begins the puts that nothing is before any more, and publishes those that are done; whether any was."""
        occupied, has_published = set(), False
        for put in list(self._puts):
            if put.to in occupied:
                continue
            if put.parts is None:
                self._begin(put)
            if not self._go_on(put):
                occupied.add(put.to)
                continue
            self._publish(put)
            self._pay(put.to)  # before the next put to that rank can begin
            self._puts.remove(put)
            if all(other.buffer is not put.buffer for other in list(self._puts)):
                self._give_back(put.buffer)
            has_published = True
        return has_published

    def _publish(self, put: Put) -> None:
        self._memory.flush(put.to)
        self._memory.set_counter(put.to, self._memory.arrived_index(put.slot), put.round_number + 1)

    def _pay(self, to: int) -> int:
        """Sets the counters that are due to a rank to which no put is on its way; how many there were."""
        num_paid = 0
        for owed in list(self._owed):
            if owed.to == to and (owed.awaited_round is None or self._is_granted(owed.awaited_round, to)):
                self._memory.set_counter(to, owed.index, owed.value)
                self._owed.remove(owed)
                num_paid += 1
        return num_paid
