"""The memory of a mailbox: one MPI window of slots (bytes) and one of counters (int64).

This module lays out the slots and counters of all ranks and makes the one-sided MPI calls. `push_sum_window.py` and
`publisher.py` decide what is sent and when, and do the waiting.

If all ranks are on one host, the windows are in shared memory and other ranks' slots and counters are written directly.
`Sync` then acts as the memory barrier between a message and its counter.

MPI implementations impose some rules in addition to those in `windows.py`. Atomic operations must use int64, the origin
and target datatypes of an Accumulate must have the same name (MPICH rejects a mixture), and windows must be unlocked
before MPI is finalised.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.mailbox import ALIGNMENT_BYTES, HEADER_BYTES, TRAILER_BYTES, Bytes
from pushreduce.communication.mpi.library import MPI
from pushreduce.communication.mpi.rma.windows import make_windows

_COUNTER = MPI.INT64_T
_MIN_PART_BYTES = 65536
_MAX_PARTS = 64


class WindowMemory:
    """This rank's slots and counters, and access to those of the other ranks.

    The constructor is collective, and the windows stay locked until `free()`.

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
        self._rank = communicator.rank
        self._num_slot_rounds = num_slot_rounds
        self._num_places = num_places
        self._num_message_bytes = num_message_bytes
        num_slots = num_slot_rounds * num_places
        self._slots, self._counters, self.is_shared = make_windows(
            communicator,
            num_slots * num_message_bytes + ALIGNMENT_BYTES,
            num_slots + communicator.size * num_slot_rounds,
            shared=shared,
        )
        # MPI aligns only to 8 or 16 bytes, so the offset differs between ranks.
        memory = np.asarray(self._slots.tomemory())
        start = -memory.ctypes.data % ALIGNMENT_BYTES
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
        """Returns the latest grant from `receiver` to this rank for row `s` of the slots."""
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
        least = -(-self._num_message_bytes // (_MAX_PARTS * ALIGNMENT_BYTES)) * ALIGNMENT_BYTES
        step = max(_MIN_PART_BYTES, least)
        self._parts = [
            slice(start, min(start + step, span.stop))
            for span in ranges
            for start in range(span.start, span.stop, step)
        ]

    def parts_of(self, message: Bytes) -> list[slice]:
        """Returns the ranges of a message that are sent, each by a separate put."""
        end = len(message)
        return [slice(part.start, min(part.stop, end)) for part in self._parts if part.start < end]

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
        for part in self.parts_of(message):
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
        """Returns the index of the counter on a sender that holds this rank's grants for row `s` of the slots."""
        return self._arrived.size + self._rank * self._num_slot_rounds + s

    def free(self) -> None:
        """Frees the windows. It is collective, and no rank may be writing."""
        del self._memory, self._arrived, self._granted  # These views become invalid with the windows.
        self._memory_of.clear()
        self._counters_of.clear()
        for window in (self._counters, self._slots):
            window.Unlock_all()
            window.Free()
