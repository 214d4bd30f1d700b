"""Compares the mailbox's message rate with raw Put + Flush on two ranks, with an idle and with a busy receiver.

    mpirun -np 2 python -m experiments.speed.benchmark.put --directory DIR --pairs 20

Rank 0 sends to rank 1. A message is timed from `send` until its sequence number has been set and flushed in the
receiver's memory. A raw put of the same size, between memory of the same kind, is timed from Put until Flush returns.
Within a host, a message is written directly into its slot, so both are also timed including the writing of the
payload. An idle receiver waits for the message or a barrier, and a busy one multiplies matrices. Horovod runs in both.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from experiments.harness import timing
from experiments.speed.benchmark import workbench
from experiments.speed.benchmark.piece import parse_arguments
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.mpi.rma.push_sum_window import PushSumWindow
from pushreduce.communication.runtime.health import shutdown

PUTS_PER_BLOCK = {1_000_000: 20, 100_000_000: 1}
NUM_SLOTS = 2  # Both use as many slots, because the number affects the CPU caches.
BUSY_SECONDS_OVER_IDLE = 4.0


class OneWay(Topology):
    """Rank 0 sends to rank 1 in every round."""

    size = 2
    max_in_degree = 1

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return (1,) if rank == 0 else ()

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return (0,) if rank == 1 else ()


class Messages:
    """Sends messages through the kind of mailbox that a training run uses."""

    def __init__(self, communicator: Communicator, num_bytes: int) -> None:
        self._communicator = communicator
        self._mailbox = communicator.open_mailbox(
            OneWay(), num_payload_bytes=num_bytes, num_slot_rounds=NUM_SLOTS
        )
        self._round = -1
        self._content = np.ones(num_bytes, np.uint8)
        self._published_at = 0.0
        assert isinstance(self._mailbox, PushSumWindow)
        self._is_in_place = self._mailbox.is_in_place
        publisher: Any = self._mailbox._publisher
        publish = publisher._publish

        def publish_and_note(put: object) -> None:
            publish(put)
            self._published_at = timing.now()

        publisher._publish = publish_and_note

    def one(self, receiver_does: Callable[[], None] = lambda: None, *, with_writing: bool = False) -> float:
        """Sends one message and returns its duration in seconds, which is meaningful on rank 0 only."""
        self._round += 1
        mailbox = self._mailbox
        if self._communicator.rank == 0:
            mailbox.reserve(self._round, 1)
            memory = mailbox.outgoing(self._round, [1])
            self._published_at = 0.0
        self._communicator.barrier()
        start = timing.now()
        if self._communicator.rank == 0:
            if with_writing:
                memory[:] = self._content
            mailbox.send(self._round, [1], 1.0)
            if self._is_in_place:
                self._published_at = timing.now()
            self._communicator.wait_until(lambda: self._published_at > 0)
        else:
            receiver_does()
            mailbox.wait(lambda: mailbox.num_rounds_received > self._round, self._round, lambda message: None)
        return self._published_at - start

    def free(self) -> None:
        self._mailbox.free()


class RawPuts:
    """Sends the same bytes with plain MPI, cycling through the same number of buffers."""

    def __init__(self, communicator: Communicator, num_bytes: int) -> None:
        from mpi4py import MPI

        self._communicator, self._byte = communicator, MPI.BYTE
        self._window = MPI.Win.Allocate(NUM_SLOTS * num_bytes, 1, comm=MPI.COMM_WORLD)
        self._window.Lock_all(MPI.MODE_NOCHECK)
        self._sources = [np.zeros(num_bytes, np.uint8) for _ in range(NUM_SLOTS)]
        self._content = np.ones(num_bytes, np.uint8)
        self._number = 0

    def one(self, *, with_writing: bool = False) -> float:
        """Makes one put and returns its duration in seconds, which is meaningful on rank 0 only."""
        slot = self._number % NUM_SLOTS
        self._number += 1
        source = self._sources[slot]
        self._communicator.barrier()
        start = timing.now()
        if self._communicator.rank == 0:
            if with_writing:
                source[:] = self._content
            self._window.Put([source, self._byte], 1, (slot * source.size, source.size, self._byte))
            self._window.Flush(1)
        seconds = timing.now() - start
        self._communicator.barrier()
        return seconds

    def free(self) -> None:
        self._window.Unlock_all()
        self._window.Free()


def main() -> None:
    """Runs the benchmark and prints its results."""
    arguments = parse_arguments(__doc__)
    communicator = workbench.start()
    for num_bytes, num_puts in PUTS_PER_BLOCK.items():
        messages, raw = Messages(communicator, num_bytes), RawPuts(communicator, num_bytes)
        for _ in range(6):  # Touch every slot and buffer before timing.
            messages.one()
            raw.one()
        kinds: tuple[Messages | RawPuts, Messages | RawPuts] = (messages, raw)
        # [with writing][kind]
        seconds: list[tuple[list[float], list[float]]] = [([], []), ([], [])]
        for pair, writing in itertools.product(range(arguments.pairs), (False, True)):
            for kind in timing.in_turn((0, 1), pair):
                block = sum(kinds[kind].one(with_writing=writing) for _ in range(num_puts))
                seconds[writing][kind].append(block)
        # The receiver starts computing when the send starts, and finishes well after it.
        idle = communicator.allgather(float(np.median(seconds[False][0])) / num_puts)[0]
        busy = [
            messages.one(lambda: multiply_for(BUSY_SECONDS_OVER_IDLE * idle + 0.02))  # noqa: B023
            for _ in range(arguments.pairs)
        ]
        messages.free()
        raw.free()
        if communicator.rank == 0:
            size = f"{num_bytes // 1_000_000} MB"
            facts = {"algorithm": "sgp", "model": size, "batch_size": "", "num_ranks": communicator.size}
            for writing, figure in (
                (False, "message over raw put, rate"),
                (True, "the same, with its writing"),
            ):
                ours, theirs = np.array(seconds[writing]) / num_puts
                timing.report(
                    figure,
                    values=(theirs / ours).tolist(),
                    a_step_ms=1e3 * float(np.median(ours)),
                    b_step_ms=1e3 * float(np.median(theirs)),
                    **facts,
                )
            timing.report(
                "message, busy over idle receiver",
                values=(np.array(busy) / idle).tolist(),
                a_step_ms=1e3 * float(np.median(busy)),
                b_step_ms=1e3 * idle,
                **facts,
            )
    shutdown.shut_down()


def multiply_for(seconds: float) -> None:
    """Computes for `seconds` without calling MPI."""
    matrix = torch.ones(128, 128)
    end = timing.now() + seconds
    while timing.now() < end:
        matrix @ matrix


if __name__ == "__main__":
    main()
