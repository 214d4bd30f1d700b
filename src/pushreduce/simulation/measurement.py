"""Measures a cluster's communication times at several message sizes, and its compute time, within a time budget.

This module decides what is timed and between which ranks. `repetition.py` decides how often, and `calibration.py` fits
a model to the results. The measurements use the same communicator as training. Lower-level operations (plain messages,
all-reduces without Horovod and sums within a host) go through a `LowLevelTimers`, so that the same measurements
also run in virtual time.

The clocks of two ranks are never compared, because every interval starts and ends on the same rank. An all-reduce is
timed by a rank that deliberately enters it last, since the times of the other ranks include waiting for that rank.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.cluster.model import DISTANT_LATENCY_SECONDS
from pushreduce.simulation.calibration import Kind, Sample
from pushreduce.simulation.mailbox_turns import Turns
from pushreduce.simulation.repetition import READY_SECONDS, Repetition

AVERAGE_BYTES = (8, 1 << 20, 1 << 22, 1 << 24, 1 << 26)
MESSAGE_BYTES = (8, 1 << 20, 1 << 22, 1 << 24)
PUT_BYTES = (64, 1 << 20, 1 << 22, 1 << 24)
"""Medium sizes are left out, because a traffic shaper lets short bursts exceed its rate and MPI switches protocols.

With all-reduces of 16 to 256 KiB in the fit, the predicted times for model-sized ones were 4 to 18 % too short.
"""
IN_HOST_BYTES = (8, 1 << 14, 1 << 17, 1 << 20, 1 << 22)
_NUM_WARM_UP_STEPS = 2
_NUM_STEPS = (5, 200)
_STEPS_SHARE = 0.2
"""The fraction of the time budget for timing training steps."""


class LowLevelTimers(Protocol):
    """Timers for operations below the level of the communicator. All ranks must call each method together.

    `communication/mpi/collectives/plain_mpi.py` implements it for real clusters.
    """

    def message_seconds(self, first: int, second: int, num_bytes: int) -> float | None:
        """Returns the one-way time (half a round trip) from `first` to `second`, or None except on `first`."""

    def sum_seconds(self, num_ranks: int) -> float | None:
        """Returns the time of an 8-byte all-reduce over the first `num_ranks` ranks, or None except on rank 0."""

    def host_sum_seconds(self, num_bytes: int) -> float | None:
        """Returns the time of a shared-memory sum on all hosts at once, or None except on each host's first rank."""


class Measurer:
    """One rank's part in the measurements. Every method is collective.

    Args:
        communicator: A communicator with at least two ranks.
        plain: The timers for operations below the communicator.
        budget_seconds: The approximate total time for all measurements.
        say: A progress callback, which is called on every rank with the name of the next measurement.
        device: The training device, on which the all-reduced tensors are allocated.

    Raises:
        ValueError: There is only one rank, or the hosts do not have equally large blocks of consecutive ranks. All
            ranks raise the same error.
    """

    def __init__(
        self,
        communicator: Communicator,
        plain: LowLevelTimers,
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
            raise ValueError(
                "calibration needs at least two ranks: start two or more, as in mpirun -np 2 pushreduce calibrate"
            )
        placements = communicator.allgather((communicator.local_rank, communicator.local_size))
        ranks_per_host = placements[0][1]
        for rank, (local_rank, local_size) in enumerate(placements):
            if local_size != ranks_per_host or local_rank != rank % ranks_per_host:
                raise ValueError(
                    f"rank {rank} is local rank {local_rank} of {local_size} on its host: give every host the same "
                    "number of ranks, in blocks (ranks 0 and 1 on the first host, 2 and 3 on the second)"
                )
        self.is_one_host = ranks_per_host == size
        """Whether all ranks share one host. Each rank then counts as a host, and shared memory acts as the link."""
        self.ranks_per_host = 1 if self.is_one_host else ranks_per_host
        self.num_hosts = size // self.ranks_per_host
        self._leaders = range(0, size, self.ranks_per_host)
        self._is_distant = False

    def messages(self) -> list[Sample]:
        """Times plain messages between the first ranks of neighbouring hosts, using each pair in turn."""

        def one(num_bytes: int, repetition: int) -> float | None:
            self._communicator.barrier()
            return self._plain.message_seconds(*self._neighbours(repetition), num_bytes)

        samples = [
            self._sample("message", num_bytes, 2, partial(one, num_bytes))
            for num_bytes in self._repetition.ladder("message", MESSAGE_BYTES)
        ]
        self._is_distant = samples[0].median_seconds > DISTANT_LATENCY_SECONDS
        return samples

    def sums(self) -> list[Sample]:
        """Times 8-byte all-reduces in plain MPI over all ranks, and over half of them if those span several hosts.

        The result is empty if `messages` has found the hosts to be distant.
        """
        if self._is_distant:
            return []
        size = self._communicator.size
        self._say("small all-reduces without Horovod")
        self._repetition.start("sum")
        return [
            self._sample("sum", 8, num_ranks, lambda _, n=num_ranks: self._plain.sum_seconds(n))  # type: ignore[misc]
            for num_ranks in (size // 2, size)
            if num_ranks > self.ranks_per_host
        ]

    def averages(self) -> list[Sample]:
        """Times the communicator's all-reduce from the last rank's entry. The ranks take turns at entering last."""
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
        """Times mailbox messages between the hosts' first ranks, both alone and while every host sends one."""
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
        """Times sums over the ranks of each host. The result is empty if there is one rank per host."""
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
        """Returns the step times in seconds, [ranks][steps], while all ranks call `take_step` at the same time."""
        communicator = self._communicator
        self._say("the compute time of a step")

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
        """Returns the first ranks of two neighbouring hosts. The pair moves on by one host in each turn."""
        first, second = (self._leaders[(turn + step) % self.num_hosts] for step in (0, 1))
        return first, second

    def _sample(
        self, kind: Kind, num_bytes: int, num_ranks: int, one: Callable[[int], float | None]
    ) -> Sample:
        return Sample(kind, num_bytes, num_ranks, tuple(self._repetition.repeat(one)))
