"""The memory of a mailbox: two windows of MPI, one of slots (bytes) and one of counters (int64).

Owns where a slot and a counter lie, on this rank and on the others, and the calls of one-sided MPI. Waits for nobody
and decides nothing: what is sent when is `push_sum_window.py`'s and its `publisher.py`'s.

Where one host has all ranks, the windows are of memory that they share: others' slots and counters are written as one's
own are, with `Sync`, which orders memory, between a message and its counter.

Rules that implementations impose, beside those of `windows.py`: no atomics but on int64, both datatypes of an
Accumulate named alike (MPICH refuses a mixture), windows unlocked before MPI's finalisation.
"""

from __future__ import annotations

import math

import mpi4py
import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.mailbox import HEADER_BYTES, TRAILER_BYTES, Bytes
from pushreduce.communication.mpi.rma.windows import make_windows

mpi4py.rc.initialize = False  # whoever makes a mailbox has started MPI, with what it needs in the environment
from mpi4py import MPI  # noqa: E402

_ALIGNMENT_BYTES = 64
_COUNTER = MPI.INT64_T
_LEAST_PART_BYTES, _MOST_PARTS = 65536, 64


class WindowMemory:
    """This rank's slots and counters, and the way to the others'. Collective; until `free()` the windows are locked.

    Args:
        communicator: of all ranks; stays the caller's.
        num_slot_rounds, num_places: the slots are [num_slot_rounds, num_places].
        num_message_bytes: of a slot; a multiple of 64.
        shared: write others' memory directly, where one host has all ranks and its MPI makes such windows.

    Raises:
        OutOfWindowMemoryError: on all ranks alike, where a host's shared memory is too small.
        ValueError: likewise, where no window can be made, or its memory is not what others write to.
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
        # MPI aligns to 8 or 16 bytes, differently on each rank.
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
        self._slots.Lock_all(MPI.MODE_NOCHECK)  # nobody locks exclusively
        self._counters.Lock_all(MPI.MODE_NOCHECK)

    def _slots_in(self, memory: Bytes, rank: int) -> Bytes:
        """The slots [num_slot_rounds, num_places, num_message_bytes] in the whole window of a rank."""
        shape = (self._num_slot_rounds, self._num_places, self._num_message_bytes)
        start = int(self._starts[rank])
        return memory[start : start + math.prod(shape)].reshape(shape)

    # -- this rank's own -------------------------------------------------------------------------------------------

    def slot(self, s: int, p: int) -> Bytes:
        """uint8 [num_message_bytes]"""
        return self._memory[s, p]

    def read_arrived(self) -> NDArray[np.int64]:
        """The counters of the slots [num_slot_rounds, num_places] as they are now; the slots are no older."""
        self._counters.Sync()
        arrived = self._arrived.copy()
        self._slots.Sync()
        return arrived

    def read_granted(self, receiver: int, s: int) -> int:
        """What `receiver` has last granted this rank of its slots `s`."""
        self._counters.Sync()
        granted = int(self._granted[receiver, s])
        self._slots.Sync()  # a slot is written after its grant was read
        return granted

    def clear(self) -> None:
        """Zeroes the counters, and the ends of the slots, where an earlier window's messages may still lie.

        Nobody may be writing.
        """
        self._memory[..., :HEADER_BYTES] = 0
        self._memory[..., -TRAILER_BYTES:] = 0
        self._slots.Sync()
        self._arrived[:] = 0
        self._granted[:] = 0
        self._counters.Sync()

    # -- the others' -----------------------------------------------------------------------------------------------

    def put_all(self) -> None:
        """From now on all of a message is sent."""
        self._set_ranges([slice(0, self._num_message_bytes)])

    def put_ends_only(self, num_bytes: int) -> None:
        """From now on only the first and the last `num_bytes` of a longer message are sent."""
        if 2 * num_bytes < self._num_message_bytes:
            end = self._num_message_bytes
            self._set_ranges([slice(0, num_bytes), slice(end - num_bytes, end)])

    def _set_ranges(self, ranges: list[slice]) -> None:
        least = -(-self._num_message_bytes // (_MOST_PARTS * _ALIGNMENT_BYTES)) * _ALIGNMENT_BYTES
        step = max(_LEAST_PART_BYTES, least)
        self.parts = [
            slice(start, min(start + step, each.stop))
            for each in ranges
            for start in range(each.start, each.stop, step)
        ]
        """Of a message, each for a put of its own."""

    def begin_put(self, message: Bytes, part: slice, to: int, slot: tuple[int, int]) -> MPI.Request:
        """Begins to write a part of `message` into a slot of `to`; once done, it has been read, no more."""
        s, p = slot
        start = int(self._starts[to]) + (s * self._num_places + p) * self._num_message_bytes + part.start
        num_bytes = part.stop - part.start
        return self._slots.Rput((message[part], num_bytes, MPI.BYTE), to, (start, num_bytes, MPI.BYTE))

    def flush(self, to: int) -> None:
        """Returns when all puts to `to` have been written there; spins."""
        self._slots.Flush(to)

    def slot_at(self, to: int, slot: tuple[int, int]) -> Bytes:
        """A slot of `to`, uint8 [num_message_bytes], where memory is shared. Written before its counter is set."""
        return self._memory_of[to][slot]

    def copy(self, message: Bytes, to: int, slot: tuple[int, int]) -> None:
        """Writes `message`, or its ends, into a slot of `to`, where memory is shared."""
        for part in self.parts:
            self._memory_of[to][slot][part] = message[part]

    def set_counter(self, to: int, index: int, value: int) -> None:
        """Sets one of the counters of `to` (`arrived_index`, `granted_index`).

        Where memory is not shared it spins until the counter is set.
        """
        if self.is_shared:
            self._slots.Sync()  # all that was written or read before is done
            self._counters_of[to][index] = value
            self._counters.Sync()
            return
        number = np.array([value], np.int64)  # MPI may read it until the flush
        self._counters.Accumulate([number, 1, _COUNTER], to, (index, 1, _COUNTER), op=MPI.REPLACE)
        self._counters.Flush(to)

    def arrived_index(self, slot: tuple[int, int]) -> int:
        """The counter of a slot."""
        return slot[0] * self._num_places + slot[1]

    def granted_index(self, s: int) -> int:
        """The counter, at a sender, of what this rank grants it of its slots `s`."""
        return self._arrived.size + self._rank * self._num_slot_rounds + s

    def free(self) -> None:
        """Gives the memory back. Collective; nobody may be writing."""
        del self._memory, self._arrived, self._granted  # numpy's views of the memory end with it
        self._memory_of.clear()
        self._counters_of.clear()
        for window in (self._counters, self._slots):
            window.Unlock_all()
            window.Free()


def aligned(num_bytes: int) -> Bytes:
    """Memory for a message, zero, aligned as slots are."""
    memory = np.zeros(num_bytes + _ALIGNMENT_BYTES, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT_BYTES
    return memory[start : start + num_bytes]
