"""Times plain MPI calls and shared-memory sums, the layer below the communicator, for `pushreduce calibrate`.

`research/simulation/measurement.py` chooses the sizes, time budgets and repetitions. Messages and sums use mpi4py's
upper-case (buffer) calls, because a mailbox may be open. `rma/push_sum_window.py` explains why that matters.
"""

from __future__ import annotations

import numpy as np
import torch

from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.mpi.library import MPI
from pushreduce.communication.runtime.devices.host_memory import HostMemory

_NUM_SUMS = 20


class PlainMPI:
    """Implements `LowLevelTimers` of `research/simulation/measurement.py`. The constructor is collective."""

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._world = MPI.COMM_WORLD.Dup()
        host = self._world.Split_type(MPI.COMM_TYPE_SHARED)

        def barrier() -> None:
            communicator.wait_until(host.Ibarrier().Test)

        self._memory = HostMemory(host.rank, host.size, barrier=barrier, allgather=host.allgather)
        self._first_ranks = {}
        size = self._world.size
        for num_ranks in {max(1, size // 2), size}:
            self._first_ranks[num_ranks] = self._world.Split(self._world.rank < num_ranks, self._world.rank)

    def message_seconds(self, first: int, second: int, num_bytes: int) -> float | None:
        rank = self._world.rank
        now = self._communicator.clock.now
        seconds = None
        for size in (8, num_bytes):  # The first exchange synchronises the two ranks.
            buffer = np.zeros(size, np.uint8)
            if rank == first:
                start = now()
                self._world.Send(buffer, second)
                self._world.Recv(buffer, second)
                seconds = (now() - start) / 2
            elif rank == second:
                self._world.Recv(buffer, first)
                self._world.Send(buffer, first)
        return seconds

    def sum_seconds(self, num_ranks: int) -> float | None:
        if self._world.rank >= num_ranks:
            return None
        summed = np.zeros(1)
        total = np.zeros(1)
        start = self._communicator.clock.now()
        for _ in range(_NUM_SUMS):
            self._first_ranks[num_ranks].Allreduce(summed, total)
        return (self._communicator.clock.now() - start) / _NUM_SUMS if self._world.rank == 0 else None

    def host_sum_seconds(self, num_bytes: int) -> float | None:
        num_elements = self._memory.size * (num_bytes // 4)
        memory = build_on_all(  # A single host may have too little shared memory.
            self._communicator, lambda: self._memory.shared(num_elements, torch.float32)
        )
        rows = memory.view(self._memory.size, -1)
        rows[self._memory.rank] = 1.0
        self._memory.sum_rows(rows)  # This warm-up touches every page.
        start = self._communicator.clock.now()
        self._memory.sum_rows(rows)
        return self._communicator.clock.now() - start if self._memory.rank == 0 else None
