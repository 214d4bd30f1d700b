"""PushSum's mailbox over one-sided MPI: a message costs its receiver's main thread nothing until it is applied.

Owns the main thread's part: the send buffers, and where ranks wait for each other. Which slot a message takes and when
is `mailbox.py`'s, where it lies `window_memory.py`'s, its flush and publication `publisher.py`'s; whether MPI keeps its
promises is found out by `mailbox_check.py`. Where one host has all ranks there is no buffer, no put and no flush: a
message is written straight into its slot, and published at once.

Between hosts both ends of a put need to enter MPI now and then: Horovod's background thread does, the helper thread
while it waits, and every wait here. And mpi4py's upper-case calls only, in the program that has a mailbox, too: the
first pickled collective on a communicator keeps the interpreter's lock until all ranks have come, and the helper thread
from publishing.
"""

from __future__ import annotations

import math
from collections import deque

import mpi4py
import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.mailbox import Bytes, Mailbox, MailboxError, WaitUntil
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.mpi.rma.publisher import Owed, Publisher, Put
from pushreduce.communication.mpi.rma.window_memory import WindowMemory, aligned

mpi4py.rc.initialize = False  # whoever makes a mailbox has started MPI, with what it needs in the environment
from mpi4py import MPI  # noqa: E402

_Slots = list[tuple[int, tuple[int, int]]]


class PushSumWindow(Mailbox):
    """See `Mailbox`. MPI runs at MPI_THREAD_MULTIPLE. Collective; until `free()` the windows are locked.

    Args:
        communicator: of all ranks of the topology; duplicated.
        in_place: where one host has all ranks, write messages straight into the slots of their receivers.

    Raises:
        OutOfWindowMemoryError: on all ranks alike, where a host's shared memory is too small.
        ValueError: on all ranks alike, where no window can be made, or its memory is not what others write to.
    """

    def __init__(
        self,
        communicator: MPI.Intracomm,
        topology: Topology,
        *,
        num_payload_bytes: int,
        num_slot_rounds: int,
        wait_until: WaitUntil,
        in_place: bool = True,
    ) -> None:
        super().__init__(
            communicator.rank,
            topology,
            num_payload_bytes=num_payload_bytes,
            num_slot_rounds=num_slot_rounds,
            wait_until=wait_until,
        )
        assert topology.size == communicator.size
        assert MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self._communicator = communicator.Dup()
        try:
            self._memory = WindowMemory(
                self._communicator,
                num_slot_rounds=num_slot_rounds,
                num_places=self.num_places,
                num_message_bytes=self.num_message_bytes,
                shared=in_place,
            )
        except ValueError:  # on all ranks
            self._communicator.Free()
            raise
        self._clear()
        self._num_buffers = 0
        self._free_buffers: deque[Bytes] = deque()
        self._publisher = Publisher(self._memory, self._is_granted, self._free_buffers.append)

    @property
    def is_in_place(self) -> bool:
        """Whether messages are written straight into the slots of their receivers."""
        return self._memory.is_shared

    def restart(self) -> None:
        """Back to a mailbox that has not been used; collective. All that was sent has been received."""
        self._check_open()
        self._meet()
        self._clear()
        self._memory.put_all()
        self._own_round = -1
        self.begin_at(0)

    def send_ends_only(self, num_bytes: int) -> None:
        """Until `restart()` only the first and the last `num_bytes` of a longer message are sent."""
        assert not self._publisher.has_puts()
        self._memory.put_ends_only(num_bytes)

    def _slot_memory(self, s: int, p: int) -> Bytes:
        return self._memory.slot(s, p)

    def _take_buffer(self, slots: _Slots) -> Bytes:
        if self._memory.is_shared and slots:
            return self._memory.slot_at(*slots[0])
        if not self._free_buffers:
            if self._num_buffers < self.num_slot_rounds:
                self._num_buffers += 1
                return aligned(self.num_message_bytes)

            def is_free() -> bool:
                self._check_failure()
                self._communicator.Iprobe()  # progress of the messages that have the buffers
                return bool(self._free_buffers)

            self._wait_until(is_free, math.inf)
        return self._free_buffers.popleft()

    def _put(self, buffer: Bytes, round_number: int, slots: _Slots) -> None:
        self._check_failure()
        if not slots:
            self._free_buffers.append(buffer)
            return
        if self._memory.is_shared:
            for to, slot in slots[1:]:  # before anyone is told: a receiver may empty the first
                self._memory.copy(buffer, to, slot)
            for to, slot in slots:
                self._memory.set_counter(to, self._memory.arrived_index(slot), round_number + 1)
            return
        self._publisher.send([Put(to, slot, round_number, buffer) for to, slot in slots])

    def _publish_empty(self, round_number: int, to: int, slot: tuple[int, int]) -> None:
        index = self._memory.arrived_index(slot)
        self._publisher.owe(Owed(to, index, -(round_number + 1), round_number))

    def _grant(self, round_number: int, to: int, s: int) -> None:
        index, value = self._memory.granted_index(s), round_number + 1
        if self._memory.is_shared:
            self._memory.set_counter(to, index, value)
        else:
            self._publisher.owe(Owed(to, index, value))

    def _read_arrived(self) -> NDArray[np.int64]:
        self._check_failure()
        self._communicator.Iprobe()  # progress: messages on the way to this rank
        return self._memory.read_arrived()

    def _read_granted(self, receiver: int, s: int) -> int:
        self._check_failure()
        self._communicator.Iprobe()
        return self._memory.read_granted(receiver, s)

    def _free(self) -> None:
        self._meet()
        self._close()

    def _close(self) -> None:
        self._publisher.close()
        self._outgoing = None  # it may lie in that memory
        self._memory.free()
        self._free_buffers.clear()  # even where this object is kept
        self._communicator.Free()

    def _meet(self) -> None:
        """Returns when all ranks have come and this rank's messages have arrived.

        In this order: until all have come, others may still need the empty messages that this rank owes them. Whoever
        owes one afterwards (the program ends early) keeps it.
        """
        self._complete(self._communicator.Ibarrier())

        def is_idle() -> bool:
            self._check_failure()
            self._communicator.Iprobe()  # progress: another rank may be flushing
            return self._publisher.is_idle()

        self._wait_until(is_idle, math.inf)

    def _clear(self) -> None:
        """All counters 0 and all slots empty, on all ranks; collective. Nothing of this rank's is under way."""
        self._complete(self._communicator.Ibarrier())  # nor of another's
        self._memory.clear()
        self._complete(self._communicator.Ibarrier())

    def _complete(self, request: MPI.Request) -> None:
        self._wait_until(request.Test, math.inf)

    def _check_failure(self) -> None:
        if self._publisher.failure is not None:
            raise MailboxError(f"the mailbox of rank {self.rank} has failed") from self._publisher.failure
