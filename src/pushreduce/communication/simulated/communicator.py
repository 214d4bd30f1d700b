"""The `Communicator` of a simulated cluster, which runs in one process in virtual time.

Tests use it to expose algorithms to adversarial interleavings. This module has the calls that a rank can make, and
delegates to `exchange.py` (collectives and their handles), `transport.py` (durations), `scheduler.py` (the order of
ranks), `mailbox.py` and `locked_vectors.py`. Ranks account for compute time with `clock.sleep`.
"""

from __future__ import annotations

import math
import pickle
import sys
from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, NoReturn

import torch

from pushreduce.communication.interface.communicator import (
    Communicator,
    DeviceGroup,
    HostGroup,
    HostSplit,
    dtype_of_sum,
)
from pushreduce.communication.interface.stages import Hosts, Stages
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.simulated.exchange import (
    AverageHandle,
    Exchange,
    SimulatedByteChannel,
    SimulatedSideChannel,
    StagesHandle,
)
from pushreduce.communication.simulated.locked_vectors import SimulatedVectors
from pushreduce.communication.simulated.mailbox import SimulatedMailbox
from pushreduce.communication.simulated.observer import SimulatedObserver
from pushreduce.communication.simulated.scheduler import Deadlock, Scheduler
from pushreduce.communication.simulated.transport import JitteryTransport, Transport

__all__ = ["Aborted", "Deadlock", "SimulatedCluster", "SimulatedCommunicator"]


class Aborted(Exception):  # noqa: N818
    """A rank called `abort`. The exception has the attributes `rank`, `message` and `exit_code`."""

    def __init__(self, rank: int, message: str, exit_code: int) -> None:
        super().__init__(f"rank {rank} aborted the run with exit code {exit_code}: {message}")
        self.rank = rank
        self.message = message
        self.exit_code = exit_code


class SimulatedCluster:
    """A cluster of `num_ranks` ranks in virtual time. The same seed gives the same run.

    Args:
        num_ranks: the size of the cluster.
        seed: determines every random choice: the order of simultaneous events, the jitter, and the initial state of
            each rank's torch generator.
        ranks_per_host: ranks are assigned to hosts in blocks of this size, which sets `local_rank` and `local_size`.
        average_seconds: maps (buffer bytes, ranks) to the duration of any collective, from the entry of its last rank.
            The default is 0.1 ms.
        put_seconds: maps (bytes, ranks) to the time for a mailbox message to reach its receiver. The 8-byte counter
            that follows is timed separately, and messages do not slow each other down. The default is 0.1 ms.
        jitter: the scale of random delays. A rank sees a collective complete after average_seconds x (1 + jitter x (E +
            E_rank)), and a put takes put_seconds x (1 + jitter x E). E is drawn per operation and E_rank per operation
            and rank, both exponential with mean 1. With 0, the times are exact.
        transport: replaces the previous three arguments. It takes a run's scheduler and returns the `Transport` that
            decides all times, as in `cluster/transport.py`.
    """

    def __init__(
        self,
        num_ranks: int,
        *,
        seed: int = 0,
        ranks_per_host: int = 1,
        average_seconds: Callable[[int, int], float] | None = None,
        put_seconds: Callable[[int, int], float] | None = None,
        jitter: float = 0.0,
        transport: Callable[[Scheduler], Transport] | None = None,
    ) -> None:
        if num_ranks < 1 or ranks_per_host < 1 or jitter < 0:
            raise ValueError(
                f"{num_ranks=} and {ranks_per_host=} must be at least 1, and {jitter=} at least 0"
            )
        self.num_ranks = num_ranks
        self.ranks_per_host = ranks_per_host
        if transport is not None and (average_seconds or put_seconds or jitter):
            raise ValueError("a transport decides all times: give no average_seconds, put_seconds or jitter")
        self.seed = seed
        self._new_transport = transport or partial(
            JitteryTransport,
            average_seconds=average_seconds or (lambda num_bytes, size: 1e-4),
            put_seconds=put_seconds or (lambda num_bytes, size: 1e-4),
            jitter=jitter,
        )

    def run[T](self, body: Callable[[SimulatedCommunicator], T]) -> list[T]:
        """Runs `body(communicator)` to completion on every rank. A second call repeats the same interleaving.

        Returns:
            The results of the bodies, in rank order.

        Raises:
            Aborted: if a rank calls `abort`.
            Deadlock: if ranks wait for something that cannot happen.
            BaseException: the first exception of any rank, with that rank in a note. The other ranks are terminated.
        """
        scheduler = Scheduler(self.num_ranks, self.seed)
        exchange = Exchange(scheduler, self._new_transport(scheduler), range(self.num_ranks))
        communicators = [
            SimulatedCommunicator(exchange, rank, self.ranks_per_host) for rank in range(self.num_ranks)
        ]
        return scheduler.run([partial(body, communicator) for communicator in communicators])


class SimulatedCommunicator(Communicator):
    """One rank's communicator. Other ranks run only while this one waits, sleeps or polls `done()`."""

    can_wait_in_backward = False  # A switch to another rank would leave autograd's frames on the stack.

    def __init__(self, exchange: Exchange, rank: int, ranks_per_host: int) -> None:
        self.rank = rank
        self.size = len(exchange.members)
        self.local_rank = rank % ranks_per_host
        self.local_size = min(ranks_per_host, self.size - (rank - self.local_rank))
        self.clock = _VirtualClock(exchange.scheduler)
        self._ranks_per_host = ranks_per_host
        self._exchange = exchange
        self._num_uses: Counter[str] = Counter()
        self._num_collectives = 0
        self._outstanding: set[str] = set()

    def average_async(
        self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None
    ) -> AverageHandle:
        """Starts an average without switching ranks. The k-th use of a name matches its k-th use on all other ranks.

        Raises:
            ValueError: if the buffer is not floating point, or if the ranks disagree on its shape or dtype.
            RuntimeError: if `name` is still outstanding, meaning that since its last use `done()` has not been true and
                `wait()` has not been called. It is also raised at completion if the buffer was modified in flight.
        """
        if not buffer.is_floating_point():
            raise ValueError(
                f"rank {self.rank}: average {name!r} has dtype {buffer.dtype}; convert it to a floating-point type"
            )
        if out is not None and (out.shape, out.dtype) != (buffer.shape, buffer.dtype):
            raise ValueError(f"rank {self.rank}: average {name!r}: `out` needs the buffer's shape and dtype")
        use = self._claim(name)
        self._count_average(buffer, name)
        kind = f"average {name!r} (use {use}) of {tuple(buffer.shape)} {buffer.dtype}"
        sent = buffer.detach().clone()
        wire = dtype_of_sum(buffer.dtype)
        num_bytes = buffer.numel() * wire.itemsize
        horovod_kind = f"average of {wire}"
        meeting = self._exchange.meet(
            self.rank, (name, use), kind, sent, num_bytes, horovod_kind=horovod_kind
        )
        release = partial(self._outstanding.remove, name)
        return AverageHandle(self._exchange, self.rank, name, meeting, buffer.detach(), out, release)

    @cached_property
    def hosts(self) -> Hosts:
        return Hosts([rank // self._ranks_per_host for rank in range(self.size)], self.rank)

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> StagesHandle:
        """Starts an average of stages, which is matched in the same way as in `average_async`."""
        release = partial(self._outstanding.remove, name)
        key = name, self._claim(name)
        return StagesHandle(self._exchange, self.rank, key, values, self._counting(name, stages), release)

    def broadcast(self, buffer: torch.Tensor, name: str) -> None:
        kind = f"broadcast {name!r} of {tuple(buffer.shape)} {buffer.dtype}"
        sent = buffer.detach().clone() if self.rank == 0 else None
        values = self._collective(kind, sent, buffer.nbytes, horovod_kind=kind)
        if self.rank > 0:
            buffer.detach().copy_(values[0])

    def allgather(self, value: Any) -> list[Any]:
        pickled = pickle.dumps(value)  # Pickling keeps the ranks from sharing objects.
        values = self._collective("allgather", pickled, len(pickled))
        return [pickle.loads(values[rank]) for rank in range(self.size)]

    def barrier(self) -> None:
        self._collective("barrier", None, 0)

    def wait_until(self, predicate: Callable[[], bool], timeout_seconds: float = math.inf) -> bool:
        """Waits for `predicate`, which is evaluated after every event and not merely because time has passed.

        The predicate may call `done()`, but it must not communicate or sleep.
        """
        return self._exchange.scheduler.wait_until(predicate, timeout_seconds)

    def hold_averages_until(self, time_seconds: float) -> None:
        scheduler = self._exchange.scheduler
        scheduler.computes_until[scheduler.running_rank()] = time_seconds

    def open_mailbox(
        self, topology: Topology, *, num_payload_bytes: int, num_slot_rounds: int
    ) -> SimulatedMailbox:
        mailbox = SimulatedMailbox(
            self.rank,
            topology,
            num_payload_bytes=num_payload_bytes,
            num_slot_rounds=num_slot_rounds,
            exchange=self._exchange,
            barrier=self.barrier,
        )
        kind = f"open_mailbox({num_payload_bytes=}, {num_slot_rounds=})"
        mailbox.count_bytes = self.count_bytes
        mailbox.connect(self._collective(kind, mailbox, 0))
        return mailbox

    def open_vectors(self, own: torch.Tensor) -> SimulatedVectors:
        vectors = SimulatedVectors(self.rank, own, self._exchange, self.barrier)
        vectors.count_bytes = self.count_bytes
        vectors.connect(self._collective(f"open_vectors({own.dtype})", vectors, 0))
        return vectors

    def open_side_channel(self) -> SimulatedSideChannel:
        channel = SimulatedSideChannel(self._exchange, self.rank)
        channel.connect(self._collective("open_side_channel", channel, 0))
        return channel

    def open_byte_channel(self) -> SimulatedByteChannel:
        channel = SimulatedByteChannel(self._exchange, self.rank)
        channel.by_rank = self._collective("open_byte_channel", channel, 0)
        return channel

    def open_observer(self) -> SimulatedObserver:
        return SimulatedObserver(self, lambda value: self._collective("observer", value, 0))

    def split_by_host(self) -> HostSplit:
        exchange = self._exchange
        first = self.rank - self.local_rank
        number = self._num_collectives
        places = self._collective("split_by_host", (self.local_rank, self.local_size), 0)
        leaders = [rank for rank in range(self.size) if places[rank][0] == 0]
        in_host = exchange.part((number, first), range(first, first + self.local_size))
        between = exchange.part((number, "leaders"), leaders)
        host = SimulatedCommunicator(in_host, self.local_rank, self.local_size)
        is_leader = self.local_rank == 0
        return HostSplit(
            host=SimulatedHost(host),
            leaders=SimulatedCommunicator(between, leaders.index(self.rank), 1) if is_leader else None,
            host_of_rank=[leaders.index(rank - places[rank][0]) for rank in range(self.size)],
        )

    def at_end(self, left_undone: Callable[[], str]) -> None:
        """Registers a description of unfinished work, which appears in the `Deadlock` if the run ends in one."""
        self._exchange.scheduler.at_end(left_undone)

    def abort(self, message: str, exit_code: int = 1) -> NoReturn:
        """Ends the run, so that `SimulatedCluster.run` raises `Aborted`. No rank can catch it."""
        print(message, file=sys.stderr)
        self._exchange.scheduler.end_run(Aborted(self.rank, message, exit_code))

    def _claim(self, name: str) -> int:
        """Marks `name` as outstanding and returns how often this rank has used it before. The rank must be running."""
        self._exchange.scheduler.running_rank()
        if name in self._outstanding:
            raise RuntimeError(f"rank {self.rank}: average {name!r} is still outstanding; wait for it first")
        self._outstanding.add(name)
        self._num_uses[name] += 1
        return self._num_uses[name] - 1

    def _collective(
        self, kind: str, value: Any, num_bytes: int, *, horovod_kind: str | None = None
    ) -> dict[int, Any]:
        self._exchange.scheduler.running_rank()
        key = ("collectives in order", self._num_collectives)
        self._num_collectives += 1
        meeting = self._exchange.meet(self.rank, key, kind, value, num_bytes, horovod_kind=horovod_kind)
        self._exchange.wait(self.rank, meeting)
        return meeting.values


class SimulatedHost(HostGroup):
    """The ranks of one simulated host, over their own communicator. Shared memory is initially filled with garbage."""

    def __init__(self, communicator: SimulatedCommunicator) -> None:
        self.rank = communicator.rank
        self.size = communicator.size
        self._communicator = communicator

    def barrier(self, num_bytes: int = 0) -> None:
        if self.size > 1:
            self._communicator._collective("barrier in a host", None, num_bytes)

    def shared(self, num_elements: int, dtype: torch.dtype) -> torch.Tensor:
        garbage = float("nan") if dtype.is_floating_point else torch.iinfo(dtype).min
        memory = torch.full((num_elements,), garbage, dtype=dtype) if self.rank == 0 else None
        return self._communicator._collective(f"shared({num_elements}, {dtype})", memory, 0)[0]

    def on_devices(self, scratch: torch.Tensor) -> DeviceGroup:
        return SimulatedDevices(self._communicator)


class SimulatedDevices(DeviceGroup):
    """A `DeviceGroup` that simulates a host's GPUs in CPU memory."""

    def __init__(self, communicator: SimulatedCommunicator) -> None:
        self._communicator = communicator

    def sum_in_place(self, tensor: torch.Tensor) -> None:
        all_ranks = self._communicator._collective("sum in a host", tensor.clone(), tensor.nbytes)
        tensor.copy_(torch.stack([all_ranks[rank] for rank in range(self._communicator.size)]).sum(0))

    def broadcast(self, tensor: torch.Tensor) -> None:
        all_ranks = self._communicator._collective("broadcast in a host", tensor.clone(), tensor.nbytes)
        tensor.copy_(all_ranks[0])

    def close(self) -> None:
        """Does nothing, because the group holds no resources."""


class _VirtualClock:
    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler

    def now(self) -> float:
        return self._scheduler.now

    def sleep(self, seconds: float) -> None:
        if seconds < 0:
            raise ValueError(f"cannot sleep {seconds} seconds; give a number of at least 0")
        self._scheduler.sleep(seconds)
