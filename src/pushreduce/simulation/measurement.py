"""What a cluster takes for the program's own communication and computation, over sizes, within a time budget.

Owns what is timed, and between whom; how often is `repetition.py`'s. Everything goes through the communicator that
training uses; what lies below it (plain messages, all-reduces without Horovod, the ranks of a host) is asked of a
`BelowTheCommunicator`, so that the same measurements run in virtual time. Does not fit anything (`calibration.py`).

No two ranks' clocks are compared: a time is read from the clock of one rank, from what it does to what comes back. An
average is timed by the rank that enters it last, on purpose, since the others wait for it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.simulation.calibration import Kind, Sample
from pushreduce.simulation.mailbox_turns import Turns
from pushreduce.simulation.repetition import READY_SECONDS, Repetition

AVERAGE_BYTES = (8, 1 << 20, 1 << 22, 1 << 24)
MESSAGE_BYTES = (8, 1 << 20, 1 << 22, 1 << 24)
PUT_BYTES = (64, 1 << 20, 1 << 22, 1 << 24)
"""None between: a shaper lets a short burst pass faster than its rate, and MPI changes its protocol. With averages of
16 to 256 KiB in the fit, those of a model's size were predicted 4 to 18 % too short."""
IN_HOST_BYTES = (8, 1 << 14, 1 << 17, 1 << 20, 1 << 22)
_NUM_WARM_UP_STEPS = 2
_NUM_STEPS = (5, 200)
_STEPS_SHARE = 0.2
"""Of the budget."""


class BelowTheCommunicator(Protocol):
    """`communication/mpi/collectives/plain_mpi.py`, or virtual time's. Called by all ranks alike."""

    def message_seconds(self, first: int, second: int, num_bytes: int) -> float | None:
        """A message from rank `first` to rank `second`, one way: half of there and back. None but on `first`."""

    def sum_seconds(self, num_ranks: int) -> float | None:
        """An all-reduce of 8 bytes over the first `num_ranks` ranks. None but on rank 0."""

    def host_sum_seconds(self, num_bytes: int) -> float | None:
        """A sum over the ranks of each host in their shared memory, all hosts at once. None but on a host's first."""


class Measurer:
    """One rank's part of all measurements; every method is collective.

    Args:
        communicator: of at least two ranks.
        plain: what lies below it.
        budget_seconds: of all measurements together, roughly.
        say: told what comes next, on every rank.
        device: of what is averaged; where the program trains.

    Raises:
        ValueError: on all ranks alike; one rank, or hosts that do not have as many ranks each, in blocks.
    """

    def __init__(
        self,
        communicator: Communicator,
        plain: BelowTheCommunicator,
        *,
        budget_seconds: float,
        say: Callable[[str], None],
        device: torch.device,
    ) -> None:
        self._communicator, self._plain, self._device = communicator, plain, device
        self._budget_seconds, self._say = budget_seconds, say
        self._repetition = Repetition(communicator, budget_seconds=budget_seconds, say=say)
        size = communicator.size
        if size == 1:
            raise ValueError("one rank has nobody to send to: start two or more, mpirun -np 2 ...")
        places = communicator.allgather((communicator.local_rank, communicator.local_size))
        ranks_per_host = places[0][1]
        for rank, (local_rank, local_size) in enumerate(places):
            if local_size != ranks_per_host or local_rank != rank % ranks_per_host:
                raise ValueError(
                    f"rank {rank} is number {local_rank} of {local_size} on its host: give every host the same number "
                    "of ranks, in blocks (ranks 0 and 1 on the first, 2 and 3 on the second)"
                )
        self.is_one_host = ranks_per_host == size
        """Every rank then counts as a host: links are the memory's."""
        self.ranks_per_host = 1 if self.is_one_host else ranks_per_host
        self.num_hosts = size // self.ranks_per_host
        self._leaders = range(0, size, self.ranks_per_host)

    def messages(self) -> list[Sample]:
        """Plain messages between the first ranks of neighbouring hosts, each pair in turn."""

        def one(num_bytes: int, repetition: int) -> float | None:
            self._communicator.barrier()
            return self._plain.message_seconds(*self._neighbours(repetition), num_bytes)

        return [
            self._sample("message", num_bytes, 2, partial(one, num_bytes))
            for num_bytes in self._repetition.ladder("message", MESSAGE_BYTES)
        ]

    def sums(self) -> list[Sample]:
        """All-reduces of 8 bytes by MPI alone, over all ranks and, where those are on several hosts, half of them."""
        size = self._communicator.size
        self._say("small all-reduces without Horovod")
        self._repetition.start("sum")
        return [
            self._sample("sum", 8, num_ranks, lambda _, n=num_ranks: self._plain.sum_seconds(n))  # type: ignore[misc]
            for num_ranks in (size // 2, size)
            if num_ranks > self.ranks_per_host
        ]

    def averages(self) -> list[Sample]:
        """The communicator's averages over all ranks, from the last rank's entry; each rank is last in turn."""
        communicator = self._communicator

        def one(buffer: torch.Tensor, result: torch.Tensor, repetition: int) -> float | None:
            is_last = repetition % communicator.size == communicator.rank
            communicator.barrier()
            if is_last:
                communicator.clock.sleep(READY_SECONDS)
            start = communicator.clock.now()
            communicator.average(buffer, f"calibrate.{buffer.nbytes}", out=result)
            return communicator.clock.now() - start if is_last else None

        samples = []
        for num_bytes in self._repetition.ladder("average", AVERAGE_BYTES):
            buffer = torch.zeros(num_bytes // 4, device=self._device)
            repeated = partial(one, buffer, torch.empty_like(buffer))
            samples.append(self._sample("average", num_bytes, communicator.size, repeated))
        return samples

    def puts(self) -> list[Sample]:
        """Messages of the mailbox between the first ranks of the hosts: alone, and while every host sends one."""
        samples = []
        for num_bytes in self._repetition.ladder("put", PUT_BYTES):
            turns = Turns(self._communicator, self._leaders, num_bytes)
            alone, at_once = zip(
                *self._repetition.repeat(lambda turn: turns.one(turn, *self._neighbours(turn))),  # noqa: B023
                strict=True,
            )
            samples += [
                Sample("put", turns.num_message_bytes, 2, alone),
                Sample("puts at once", turns.num_message_bytes, self.num_hosts, at_once),
            ]
            turns.free()
        return samples

    def in_host_sums(self) -> list[Sample]:
        """Sums over the ranks of each host; none where that is one."""
        if self.ranks_per_host == 1:
            return []
        return [
            self._sample(
                "in-host sum",
                num_bytes,
                self.ranks_per_host,
                lambda _, b=num_bytes: self._plain.host_sum_seconds(b),  # type: ignore[misc]
            )
            for num_bytes in self._repetition.ladder("in-host sum", IN_HOST_BYTES)
        ]

    def steps(self, take_step: Callable[[], None]) -> list[list[float]]:
        """Seconds of steps [ranks][steps], all ranks computing at the same time. `take_step` is one of this rank."""
        communicator = self._communicator
        self._say("the computation of a step")

        def timed() -> float:
            start = communicator.clock.now()
            take_step()
            return communicator.clock.now() - start

        warm_ups = [timed() for _ in range(_NUM_WARM_UP_STEPS)]
        slowest = max(communicator.allgather(min(warm_ups)))
        fewest, most = _NUM_STEPS
        num_steps = int(min(most, max(fewest, _STEPS_SHARE * self._budget_seconds / max(slowest, 1e-9))))
        communicator.barrier()
        return communicator.allgather([timed() for _ in range(num_steps)])

    def _neighbours(self, turn: int) -> tuple[int, int]:
        """The first ranks of a host and of the next, another host each turn."""
        first, second = (self._leaders[(turn + step) % self.num_hosts] for step in (0, 1))
        return first, second

    def _sample(
        self, kind: Kind, num_bytes: int, num_ranks: int, one: Callable[[int], float | None]
    ) -> Sample:
        return Sample(kind, num_bytes, num_ranks, tuple(self._repetition.repeat(one)))
