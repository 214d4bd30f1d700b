"""Measures a cluster's communication times at several message sizes, and its compute time, within a time budget.

`Measurer` decides what is timed and between which ranks. `Repetition` decides how often and up to which size,
identically on all ranks, and `calibration.py` fits a model to the results. The measurements use the same communicator
as training. Lower-level operations (plain messages, all-reduces without Horovod and sums within a host) go through a
`LowLevelTimers`, so that the same measurements also run in virtual time.

The clocks of two ranks are never compared, because every interval starts and ends on the same rank. An all-reduce is
timed by a rank that deliberately enters it last, since the times of the other ranks include waiting for that rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.mailbox import Mailbox
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.simulated.cluster.model import DISTANT_LATENCY_SECONDS
from pushreduce.research.simulation.calibration import Kind, Sample

AVERAGE_BYTES = (8, 1 << 20, 1 << 22, 1 << 24, 1 << 26)
MESSAGE_BYTES = (8, 1 << 20, 1 << 22, 1 << 24)
PUT_BYTES = (64, 1 << 20, 1 << 22, 1 << 24)
"""The message sizes at which a put is timed.

Medium sizes are left out, because a traffic shaper lets short bursts exceed its rate and MPI switches protocols. With
all-reduces of 16 to 256 KiB in the fit, the predicted times for model-sized ones were 4 to 18 % too short.
"""
IN_HOST_BYTES = (8, 1 << 14, 1 << 17, 1 << 20, 1 << 22)
_NUM_WARM_UP_STEPS = 2
_NUM_STEPS = (5, 200)
_STEPS_SHARE = 0.2
"""The fraction of the time budget for timing training steps."""


READY_SECONDS = 5e-3
"""The pause after a barrier until all ranks are ready to receive. Ranks leave a barrier up to a millisecond apart."""
_ALWAYS_MEASURED_BYTES = 1 << 20
"""Sizes up to this one are measured even if the budget is too small for them."""
_NUM_REPETITIONS = (5, 25)
_NUM_SLOW_REPETITIONS, _SLOW_SECONDS = 3, 0.2
"""An operation that takes this long, as on a distant link, varies little and needs fewer repetitions."""
# The first all-reduces under a new name need a full negotiation, and every slot and buffer must be touched once.
_NUM_WARM_UPS = 2
_SHARES: dict[Kind, float] = {
    "message": 0.1,
    "sum": 0.02,
    "average": 0.35,
    "put": 0.3,
    "in-host sum": 0.03,
}
"""The fraction of the time budget for each kind of measurement."""

_RING_ROUNDS = 3
_TURN_ROUNDS = _RING_ROUNDS + 2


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
        self._communicator = communicator
        self._plain = plain
        self._device = device
        self._budget_seconds = budget_seconds
        self._say = say
        self._repetition = Repetition(communicator, budget_seconds=budget_seconds, say=say)
        size = communicator.size
        if size == 1:
            raise ValueError(
                "calibration needs at least two ranks: start two or more, as in mpirun -np 2 pushreduce calibrate"
            )
        placements = communicator.allgather((communicator.local_rank, communicator.local_size))
        _, ranks_per_host = placements[0]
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
            return self._plain.message_seconds(*_neighbours(self._leaders, repetition), num_bytes)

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
            alone, at_once = zip(*self._repetition.repeat(turns.one), strict=True)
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

    def _sample(
        self, kind: Kind, num_bytes: int, num_ranks: int, one: Callable[[int], float | None]
    ) -> Sample:
        return Sample(kind, num_bytes, num_ranks, tuple(self._repetition.repeat(one)))


class Repetition:
    """One rank's schedule of repeated measurements. Every method is collective.

    Args:
        budget_seconds: The approximate total time for all measurements.
        say: A progress callback, which is called on every rank with the name of the next measurement.
    """

    def __init__(
        self, communicator: Communicator, *, budget_seconds: float, say: Callable[[str], None]
    ) -> None:
        self._communicator = communicator
        self._budget_seconds = budget_seconds
        self._say = say

    def ladder(self, kind: Kind, sizes: Sequence[int]) -> Iterator[int]:
        """Yields the sizes in ascending order until the budget for this kind of measurement runs out."""
        self.start(kind)
        fixed_seconds = 0.0
        for index, num_bytes in enumerate(sizes):
            self._num_sizes_left = len(sizes) - index
            if num_bytes > _ALWAYS_MEASURED_BYTES:
                growth = num_bytes / sizes[index - 1]
                # The time of the smallest size is mostly round trips, which do not grow with the size.
                seconds = fixed_seconds + growth * max(0.0, self._repetition_seconds - fixed_seconds)
                if self._from_rank_0(self._seconds_left() < (_NUM_WARM_UPS + _fewest(seconds)) * seconds):
                    return
            self._say(f"{kind}s of {format_bytes(num_bytes)}")
            yield num_bytes
            if index == 0:
                fixed_seconds = self._repetition_seconds

    def start(self, kind: Kind) -> None:
        """Starts the budget for this kind of measurement. `ladder` calls this itself."""
        self._deadline = self._communicator.clock.now() + _SHARES[kind] * self._budget_seconds
        self._num_sizes_left = 1
        self._repetition_seconds = 0.0

    def _seconds_left(self) -> float:
        return self._deadline - self._communicator.clock.now()

    def repeat[T](self, one: Callable[[int], T | None]) -> list[T]:
        """Calls `one(0)`, `one(1)`, ...

        and returns the results of all ranks, without the warm-up calls and None values.
        """
        clock = self._communicator.clock
        for repetition in range(_NUM_WARM_UPS):
            one(repetition)
        start = clock.now()
        found = [one(_NUM_WARM_UPS)]
        self._repetition_seconds = clock.now() - start
        fewest = _fewest(self._repetition_seconds)
        most = _NUM_REPETITIONS[1]
        affordable = self._seconds_left() / self._num_sizes_left / max(self._repetition_seconds, 1e-9)
        num_repetitions = self._from_rank_0(int(min(most, max(fewest, affordable))))
        found += [one(_NUM_WARM_UPS + repetition) for repetition in range(1, num_repetitions)]
        return [
            seconds for rank in self._communicator.allgather(found) for seconds in rank if seconds is not None
        ]

    def _from_rank_0[T](self, value: T) -> T:
        """Returns rank 0's `value`, so that all ranks make the same decision even if their clocks disagree."""
        return self._communicator.allgather(value)[0]


def _fewest(seconds: float) -> int:
    """Returns the smallest number of repetitions of an operation that takes `seconds`."""
    return _NUM_SLOW_REPETITIONS if seconds > _SLOW_SECONDS else _NUM_REPETITIONS[0]


def _neighbours(leaders: Sequence[int], turn: int) -> tuple[int, int]:
    """Returns the first ranks of two neighbouring hosts. The pair moves on by one host in each turn."""
    return leaders[turn % len(leaders)], leaders[(turn + 1) % len(leaders)]


def format_bytes(num_bytes: int) -> str:
    """Formats a size in the largest of the units B, KiB and MiB in which it is at least 1."""
    for unit, power in (("MiB", 20), ("KiB", 10)):
        if num_bytes >= 1 << power:
            return f"{num_bytes / (1 << power):.4g} {unit}"
    return f"{num_bytes} B"


class Turns:
    """A mailbox for one message size. Each turn times three rounds in a ring of hosts and then one round trip.

    It defines the sender and receiver of each round and the interval that is timed. The times leave out an algorithm's
    arithmetic, which the planner charges separately. `Measurer` chooses the sizes and the repetitions.
    """

    def __init__(self, communicator: Communicator, leaders: Sequence[int], num_bytes: int) -> None:
        self._communicator = communicator
        self._leaders = leaders
        self._mailbox: Mailbox = communicator.open_mailbox(
            TurnTopology(communicator.size, leaders), num_payload_bytes=num_bytes, num_slot_rounds=2
        )
        self.num_message_bytes = self._mailbox.num_message_bytes
        self.free = self._mailbox.free

    def one(self, turn: int) -> tuple[float, float] | None:
        """Runs one turn and returns the seconds per message, first alone and then while every host sends one.

        The result is None on every rank except the one that starts the round trip.

        Args:
            turn: The number of the turn, counting from 0 in successive calls.
        """
        communicator = self._communicator
        clock = self._communicator.clock
        first, second = _neighbours(self._leaders, turn)
        begin = turn * _TURN_ROUNDS

        at_once = 0.0
        for round_number in range(begin, begin + _RING_ROUNDS):
            # The rounds are spaced out, as training steps are. Otherwise a message's counter would share the link with
            # the sender's next message.
            communicator.barrier()
            clock.sleep(READY_SECONDS)
            start = clock.now()
            if communicator.rank in self._leaders:
                self._send(round_number)
            self._receive(round_number)
            at_once += (clock.now() - start) / _RING_ROUNDS

        there = begin + _RING_ROUNDS
        back = begin + _RING_ROUNDS + 1
        for sender, receiver, round_number in ((first, second, there), (second, first, back)):
            if communicator.rank == sender:
                self._mailbox.reserve(round_number, receiver)
                self._mailbox.outgoing(round_number, [receiver])
        communicator.barrier()
        clock.sleep(READY_SECONDS if communicator.rank == first else 0.0)
        start = clock.now()
        if communicator.rank == first:
            self._send(there)
        self._receive(there)
        if communicator.rank == second:
            self._send(back)
        self._receive(back)
        alone = (clock.now() - start) / 2
        return (alone, at_once) if communicator.rank == first else None

    def _send(self, round_number: int) -> None:
        (to,) = self._mailbox.topology.out_neighbours(self._communicator.rank, round_number)
        self._mailbox.reserve(round_number, to)
        self._mailbox.outgoing(round_number, [to])
        self._mailbox.send(round_number, [to], 0.5)

    def _receive(self, round_number: int) -> None:
        mailbox = self._mailbox
        mailbox.wait(lambda: mailbox.num_rounds_received > round_number, round_number, lambda message: None)


class TurnTopology(Topology):
    """A topology whose turns are three rounds in a ring of the hosts' first ranks and one pair's round trip."""

    def __init__(self, size: int, leaders: Sequence[int]) -> None:
        self.size = size
        self._leaders = leaders
        self.max_in_degree = 1

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple(to for sender, to in self._pairs(round_number) if sender == rank)

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple(sender for sender, to in self._pairs(round_number) if to == rank)

    def _pairs(self, round_number: int) -> list[tuple[int, int]]:
        turn, place = divmod(round_number, _TURN_ROUNDS)
        if place < _RING_ROUNDS:
            return [_neighbours(self._leaders, host) for host in range(len(self._leaders))]
        first, second = _neighbours(self._leaders, turn)
        return [(first, second) if place == _RING_ROUNDS else (second, first)]
