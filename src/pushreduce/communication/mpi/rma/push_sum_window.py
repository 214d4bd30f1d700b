"""The PushSum mailbox over one-sided MPI. A message costs the receiver's main thread nothing until it is applied.

This module has the main thread's part: the send buffers and the synchronisation between ranks. `interface/mailbox.py`
assigns slots, `WindowMemory` lays them out, `publisher.py` flushes and publishes messages, and `checks.py` tests the
MPI library. If all ranks are on one host, a message is written directly into its slot and published at once, without a
send buffer, put or flush.

Between hosts, a put makes progress only if both ends call MPI regularly. Horovod's background thread does so, as do the
waiting helper thread and every wait in this module. A program with a mailbox must use only mpi4py's upper-case (buffer)
collectives. The first pickle-based collective on a communicator holds the GIL until all ranks have entered it, which
keeps the helper thread from publishing.
"""

from __future__ import annotations

import math
from collections import deque

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.mailbox import (
    HEADER_BYTES,
    TRAILER_BYTES,
    Bytes,
    Mailbox,
    MailboxError,
    WaitUntil,
)
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.mpi.library import MPI
from pushreduce.communication.mpi.rma.publisher import PendingCounter, Publisher, Put
from pushreduce.communication.mpi.rma.windows import make_windows

_Slots = list[tuple[int, tuple[int, int]]]

_ALIGNMENT_BYTES = 64
_COUNTER = MPI.INT64_T
_MIN_PART_BYTES, _MAX_PARTS = 65536, 64


class PushSumWindow(Mailbox):
    """A `Mailbox` over MPI windows, which stay locked until `free()`. The constructor is collective.

    MPI must run with MPI_THREAD_MULTIPLE.

    Args:
        communicator: the MPI communicator of all ranks of the topology, which is duplicated.
        in_place: writes messages directly into the receivers' slots if all ranks are on one host.

    Raises:
        OutOfWindowMemoryError: on all ranks, if a host has too little shared memory.
        ValueError: on all ranks, if a window cannot be created or does not have the unified memory model.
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
        except ValueError:  # It is raised on all ranks.
            self._communicator.Free()
            raise
        self._clear()
        self._num_buffers = 0
        self._free_buffers: deque[Bytes] = deque()
        self._publisher = Publisher(self._memory, self._is_granted, self._free_buffers.append)

    @property
    def is_in_place(self) -> bool:
        """Whether messages are written directly into the receivers' slots."""
        return self._memory.is_shared

    def restart(self) -> None:
        """Resets the mailbox to its unused state. It is collective, and all sent messages must have been received."""
        self._check_open()
        self._quiesce()
        self._clear()
        self._memory.put_all()
        self._own_round = -1
        self.begin_at(0)

    def send_ends_only(self, num_bytes: int) -> None:
        """Sends only the first and the last `num_bytes` of longer messages, until `restart()`."""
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
                self._communicator.Iprobe()  # Let MPI progress the messages that hold the buffers.
                return bool(self._free_buffers)

            self._wait_until(is_free, math.inf)
        return self._free_buffers.popleft()

    def _put(self, buffer: Bytes, round_number: int, slots: _Slots) -> None:
        self._check_failure()
        if not slots:
            self._free_buffers.append(buffer)
            return
        if self._memory.is_shared:
            # Copy before publishing, because a receiver may then clear the first slot.
            for to, slot in slots[1:]:
                self._memory.copy(buffer, to, slot)
            for to, slot in slots:
                self._memory.set_counter(to, self._memory.arrived_index(slot), round_number + 1)
            return
        self._publisher.send([Put(to, slot, round_number, buffer) for to, slot in slots])

    def _publish_empty(self, round_number: int, to: int, slot: tuple[int, int]) -> None:
        index = self._memory.arrived_index(slot)
        self._publisher.queue_counter(PendingCounter(to, index, -(round_number + 1), round_number))

    def _grant(self, round_number: int, to: int, s: int) -> None:
        index, value = self._memory.granted_index(s), round_number + 1
        if self._memory.is_shared:
            self._memory.set_counter(to, index, value)
        else:
            self._publisher.queue_counter(PendingCounter(to, index, value))

    def _read_arrived(self) -> NDArray[np.int64]:
        self._check_failure()
        self._communicator.Iprobe()  # Let MPI progress incoming messages.
        return self._memory.read_arrived()

    def _read_granted(self, receiver: int, s: int) -> int:
        self._check_failure()
        self._communicator.Iprobe()
        return self._memory.read_granted(receiver, s)

    def _free(self) -> None:
        self._quiesce()
        self._close()

    def _close(self) -> None:
        self._publisher.close()
        self._outgoing = None  # It may be a view of the window.
        self._memory.free()
        self._free_buffers.clear()  # Release them even if this object stays referenced.
        self._communicator.Free()

    def _quiesce(self) -> None:
        """Waits for all ranks, and then until this rank's messages have arrived.

        The order matters, because other ranks may need this rank's pending empty messages to reach the barrier. An
        empty message that is still pending afterwards, because the program ends early, is never sent.
        """
        self._complete(self._communicator.Ibarrier())

        def is_idle() -> bool:
            self._check_failure()
            self._communicator.Iprobe()  # Let MPI progress, because another rank may be flushing.
            return self._publisher.is_idle()

        self._wait_until(is_idle, math.inf)

    def _clear(self) -> None:
        """Clears all counters and slots on all ranks. It is collective, and this rank may have nothing in flight."""
        self._complete(self._communicator.Ibarrier())  # After this, no rank has anything in flight.
        self._memory.clear()
        self._complete(self._communicator.Ibarrier())

    def _complete(self, request: MPI.Request) -> None:
        self._wait_until(request.Test, math.inf)

    def _check_failure(self) -> None:
        if self._publisher.failure is not None:
            raise MailboxError(f"the mailbox of rank {self.rank} has failed") from self._publisher.failure


class WindowMemory:
    """This rank's slots and counters, and access to those of the other ranks.

    The constructor is collective, and the windows stay locked until `free()`.

    There is one window of slots (bytes) and one of counters (int64). This class lays out the slots and counters of all
    ranks and makes the one-sided MPI calls. `PushSumWindow` and `publisher.py` decide what is sent and when, and do the
    waiting.

    If all ranks are on one host, the windows are in shared memory and other ranks' slots and counters are written
    directly. `Sync` then acts as the memory barrier between a message and its counter.

    MPI implementations impose some rules in addition to those in `windows.py`. Atomic operations must use int64, the
    origin and target datatypes of an Accumulate must have the same name (MPICH rejects a mixture), and windows must be
    unlocked before MPI is finalised.

    Args:
        communicator: the MPI communicator of all ranks. The caller remains responsible for freeing it.
        num_slot_rounds, num_places: the shape of the array of slots.
        num_message_bytes: the size of a slot, which is a multiple of 64.
        shared: writes directly to other ranks' memory if all ranks are on one host and MPI supports shared windows.

    Raises:
        OutOfWindowMemoryError: on all ranks, if a host has too little shared memory.
        ValueError: on all ranks, if a window cannot be created or does not have the unified memory model.
    """

    def __init__(
        self,
        communicator: MPI.Intracomm,
        *,
        num_slot_rounds: int,
        num_places: int,
        num_message_bytes: int,
        shared: bool,
    ) -> None:
        self._rank, self._num_slot_rounds, self._num_places = communicator.rank, num_slot_rounds, num_places
        self._num_message_bytes = num_message_bytes
        num_slots = num_slot_rounds * num_places
        self._slots, self._counters, self.is_shared = make_windows(
            communicator,
            num_slots * num_message_bytes + _ALIGNMENT_BYTES,
            num_slots + communicator.size * num_slot_rounds,
            shared=shared,
        )
        # MPI aligns only to 8 or 16 bytes, so the offset differs between ranks.
        memory = np.asarray(self._slots.tomemory())
        start = -memory.ctypes.data % _ALIGNMENT_BYTES
        self._starts = np.empty(communicator.size, np.int64)
        communicator.Allgather(np.array([start], np.int64), self._starts)
        self._memory = self._slots_in(memory, communicator.rank)
        counters = np.asarray(self._counters.tomemory()).view(np.int64)
        self._arrived = counters[:num_slots].reshape(num_slot_rounds, num_places)
        self._granted = counters[num_slots:].reshape(communicator.size, num_slot_rounds)
        self._memory_of: list[Bytes] = []
        self._counters_of: list[NDArray[np.int64]] = []
        if self.is_shared:
            for rank in range(communicator.size):
                self._memory_of.append(self._slots_in(np.asarray(self._slots.Shared_query(rank)[0]), rank))
                self._counters_of.append(np.asarray(self._counters.Shared_query(rank)[0]).view(np.int64))
        self.put_all()
        self._slots.Lock_all(MPI.MODE_NOCHECK)  # No rank takes an exclusive lock.
        self._counters.Lock_all(MPI.MODE_NOCHECK)

    def _slots_in(self, memory: Bytes, rank: int) -> Bytes:
        """Returns the slots [num_slot_rounds, num_places, num_message_bytes] within a rank's whole window."""
        shape = (self._num_slot_rounds, self._num_places, self._num_message_bytes)
        start = int(self._starts[rank])
        return memory[start : start + math.prod(shape)].reshape(shape)

    # -- local memory ----------------------------------------------------------------------------------------------

    def slot(self, s: int, p: int) -> Bytes:
        """Returns one of this rank's slots, as uint8 [num_message_bytes]."""
        return self._memory[s, p]

    def read_arrived(self) -> NDArray[np.int64]:
        """Returns the arrival counters [num_slot_rounds, num_places]. The slots are at least as recent afterwards."""
        self._counters.Sync()
        arrived = self._arrived.copy()
        self._slots.Sync()
        return arrived

    def read_granted(self, receiver: int, s: int) -> int:
        """Returns the latest grant from `receiver` to this rank for slot round `s`."""
        self._counters.Sync()
        granted = int(self._granted[receiver, s])
        self._slots.Sync()  # A slot must be written only after its grant has been read.
        return granted

    def clear(self) -> None:
        """Zeroes the counters and both ends of each slot, which may still hold messages from an earlier window.

        No rank may be writing during the call.
        """
        self._memory[..., :HEADER_BYTES] = 0
        self._memory[..., -TRAILER_BYTES:] = 0
        self._slots.Sync()
        self._arrived[:] = 0
        self._granted[:] = 0
        self._counters.Sync()

    # -- other ranks' memory ---------------------------------------------------------------------------------------

    def put_all(self) -> None:
        """Makes later puts send the whole message."""
        self._set_ranges([slice(0, self._num_message_bytes)])

    def put_ends_only(self, num_bytes: int) -> None:
        """Makes later puts send only the first and the last `num_bytes` of a longer message."""
        if 2 * num_bytes < self._num_message_bytes:
            end = self._num_message_bytes
            self._set_ranges([slice(0, num_bytes), slice(end - num_bytes, end)])

    def _set_ranges(self, ranges: list[slice]) -> None:
        least = -(-self._num_message_bytes // (_MAX_PARTS * _ALIGNMENT_BYTES)) * _ALIGNMENT_BYTES
        step = max(_MIN_PART_BYTES, least)
        self.parts = [
            slice(start, min(start + step, each.stop))
            for each in ranges
            for start in range(each.start, each.stop, step)
        ]
        """The ranges of a message that are sent, each by a separate put."""

    def begin_put(self, message: Bytes, part: slice, to: int, slot: tuple[int, int]) -> MPI.Request:
        """Starts putting a part of `message` into a slot on `to`. The request completes locally, not at the target."""
        s, p = slot
        start = int(self._starts[to]) + (s * self._num_places + p) * self._num_message_bytes + part.start
        num_bytes = part.stop - part.start
        return self._slots.Rput((message[part], num_bytes, MPI.BYTE), to, (start, num_bytes, MPI.BYTE))

    def flush(self, to: int) -> None:
        """Spins until all puts to rank `to` have completed at the target."""
        self._slots.Flush(to)

    def slot_at(self, to: int, slot: tuple[int, int]) -> Bytes:
        """Returns a slot of `to` in shared memory, as uint8 [num_message_bytes]. Write it before its counter."""
        return self._memory_of[to][slot]

    def copy(self, message: Bytes, to: int, slot: tuple[int, int]) -> None:
        """Copies `message`, or only its ends, into a slot of `to` in shared memory."""
        for part in self.parts:
            self._memory_of[to][slot][part] = message[part]

    def set_counter(self, to: int, index: int, value: int) -> None:
        """Sets a counter on rank `to`. `index` comes from `arrived_index` or `granted_index`.

        Without shared memory, the call spins until the counter is set.
        """
        if self.is_shared:
            self._slots.Sync()  # Complete all earlier reads and writes first.
            self._counters_of[to][index] = value
            self._counters.Sync()
            return
        number = np.array([value], np.int64)  # MPI may read this array until the flush.
        self._counters.Accumulate([number, 1, _COUNTER], to, (index, 1, _COUNTER), op=MPI.REPLACE)
        self._counters.Flush(to)

    def arrived_index(self, slot: tuple[int, int]) -> int:
        """Returns the index of a slot's arrival counter."""
        return slot[0] * self._num_places + slot[1]

    def granted_index(self, s: int) -> int:
        """Returns the index of the counter on a sender that holds this rank's grants for slot round `s`."""
        return self._arrived.size + self._rank * self._num_slot_rounds + s

    def free(self) -> None:
        """Frees the windows. It is collective, and no rank may be writing."""
        del self._memory, self._arrived, self._granted  # These views become invalid with the windows.
        self._memory_of.clear()
        self._counters_of.clear()
        for window in (self._counters, self._slots):
            window.Unlock_all()
            window.Free()


def aligned(num_bytes: int) -> Bytes:
    """Allocates a zeroed message buffer with the same alignment as the slots."""
    memory = np.zeros(num_bytes + _ALIGNMENT_BYTES, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT_BYTES
    return memory[start : start + num_bytes]
