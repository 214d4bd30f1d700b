"""Matches the collective calls of simulated ranks, computes averages, and tracks which ranks have seen them complete.

The handles decide which result a rank receives, and when. On the side channel, ranks read each other's status directly.
`transport.py` decides how long an operation takes, and `scheduler.py` decides the order in which ranks run.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from functools import cache, partial
from typing import Any

import torch

from pushreduce.communication.interface.communicator import dtype_of_sum
from pushreduce.communication.interface.side_channel import MAX_HEADER_BYTES, ByteChannel, SideChannel
from pushreduce.communication.interface.stages import Stage, Stages, next_stage
from pushreduce.communication.simulated.scheduler import Deadlock, Scheduler
from pushreduce.communication.simulated.transport import Transport

_MAX_IDLE_POLLS = 200_000
"""The run counts as hung after `done()` has returned False this many times in a row with nothing in flight."""

_SPIN_SECONDS = (1e-6, 1e-2)
"""The initial and the largest virtual time that a rank spends when it polls `done()` repeatedly at the same instant."""


class CollectiveOperation:
    """One collective operation, with the values of the ranks that have entered and the ranks that have seen it
    complete.
    """

    def __init__(self, kind: str, size: int) -> None:
        self.kind = kind
        self.size = size
        self.values: dict[int, Any] = {}
        self.ready_seconds = 0.0
        """The time at which all of those values have been computed."""
        self.seen_by: set[int] = set()
        self.waiting: set[int] = set()
        self.on_seen: dict[int, Callable[[], None]] = {}
        self._mean: torch.Tensor | None = None

    def mean(self) -> torch.Tensor:
        """Returns the mean of all ranks' tensors, summed in rank order."""
        if self._mean is None:
            dtype = self.values[0].dtype
            total = self.values[0].to(dtype_of_sum(dtype), copy=True)
            for rank in range(1, self.size):
                total += self.values[rank]
            self._mean = total.div_(self.size).to(dtype)
        return self._mean

    def describe(self) -> str:
        missing = [rank for rank in range(self.size) if rank not in self.values]
        return f"{self.kind}: " + (f"not entered by ranks {missing}" if missing else "in flight")


class Exchange:
    """The rendezvous for the collectives of a group of ranks. A rank's number here is its index in `members`."""

    def __init__(self, scheduler: Scheduler, transport: Transport, members: Sequence[int]) -> None:
        self.scheduler = scheduler
        self.members = members
        self._transport = transport
        self._meetings: dict[tuple[str, int], CollectiveOperation] = {}
        self._parts: dict[Hashable, Exchange] = {}
        self._num_pending_completions = 0
        self._num_idle_polls = 0

    def part(self, key: Hashable, ranks: Sequence[int]) -> Exchange:
        """Returns the exchange of a subgroup. All ranks that pass the same `key` get the same object."""
        members = [self.members[rank] for rank in ranks]
        return self._parts.setdefault(key, Exchange(self.scheduler, self._transport, members))

    def meet(
        self,
        rank: int,
        key: tuple[str, int],
        kind: str,
        value: Any,
        num_bytes: int,
        *,
        horovod_kind: str | None,
    ) -> CollectiveOperation:
        """Enters `rank` with `value`, whether or not it is running. The last rank starts the operation. It never
        yields.
        """
        size = len(self.members)
        self._num_idle_polls = 0
        meeting = self._meetings.setdefault(key, CollectiveOperation(kind, size))
        if meeting.kind != kind:
            other = min(meeting.values)
            raise ValueError(
                f"rank {rank} calls {kind}, but rank {other} calls {meeting.kind}: they must agree"
            )
        meeting.values[rank] = value
        scheduler = self.scheduler
        if scheduler.running is not None:  # A stage that starts in the background waits for no computation.
            meeting.ready_seconds = max(meeting.ready_seconds, scheduler.computes_until[scheduler.running])
        if len(meeting.values) == size:
            del self._meetings[key]
            self._num_pending_completions += size
            show_end = partial(self._show_end, meeting)
            start = partial(
                self._transport.collective,
                self.members,
                num_bytes,
                horovod_kind=horovod_kind,
                show_end=show_end,
            )
            if meeting.ready_seconds > scheduler.now:
                scheduler.at(meeting.ready_seconds, start)
            else:
                start()
        return meeting

    def put(self, source: int, target: int, num_bytes: int, on_arrival: Callable[[], None]) -> None:
        """Calls `Transport.put` with the global ranks of two members."""
        self._transport.put(self.members[source], self.members[target], num_bytes, on_arrival)

    def put_counter(self, source: int, target: int, on_arrival: Callable[[], None]) -> None:
        """Calls `Transport.put_counter` with the global ranks of two members."""
        self._transport.put_counter(self.members[source], self.members[target], on_arrival)

    def wait(self, rank: int, meeting: CollectiveOperation) -> None:
        if rank not in meeting.seen_by:
            meeting.waiting.add(rank)
            self.scheduler.wait(meeting.describe)

    def poll(self, rank: int, seconds: float) -> None:
        """Lets the other ranks run before a call of `done()` returns."""
        self._num_idle_polls += 1
        if self._num_idle_polls > _MAX_IDLE_POLLS and self._num_pending_completions == 0:
            others = self.scheduler.describe_waiting() or "all other ranks have ended or are polling too"
            raise Deadlock(f"rank {rank} polls done() of an average that cannot complete; {others}")
        self.scheduler.sleep(seconds)

    def _show_end(self, meeting: CollectiveOperation, rank: int) -> None:
        self._num_pending_completions -= 1
        self._num_idle_polls = 0
        meeting.seen_by.add(rank)
        if (receive := meeting.on_seen.pop(rank, None)) is not None:
            receive()
        if rank in meeting.waiting:
            self.scheduler.wake(self.members[rank])


class _Polling:
    """The virtual time that a rank spends in one handle's `done()`. A loop on that must not freeze the clock."""

    def __init__(self) -> None:
        self._last_seconds = -1.0
        self._spin_seconds = 0.0

    def poll(self, exchange: Exchange, rank: int) -> None:
        scheduler = exchange.scheduler
        if scheduler.running is None:
            return
        shortest, longest = _SPIN_SECONDS
        is_spinning = self._last_seconds == scheduler.now
        self._spin_seconds = min(max(2 * self._spin_seconds, shortest), longest) if is_spinning else 0.0
        exchange.poll(rank, self._spin_seconds)
        self._last_seconds = scheduler.now


class AverageHandle:
    """The handle of an average with a single stage.

    Args:
        name: the name of the average, for error messages.
        meeting: the operation that `rank` has entered with a copy of `buffer`.
        out: see `Communicator.average_async`.
        release: is called once, when this rank has seen the operation complete.
    """

    def __init__(
        self,
        exchange: Exchange,
        rank: int,
        name: str,
        meeting: CollectiveOperation,
        buffer: torch.Tensor,
        out: torch.Tensor | None,
        release: Callable[[], object],
    ) -> None:
        self._exchange = exchange
        self._rank = rank
        self._name = name
        self._meeting = meeting
        self._buffer = buffer
        self._out = out
        self._release: Callable[[], object] | None = release
        self._polling = _Polling()
        meeting.on_seen[rank] = self._receive

    def done(self) -> bool:
        if self._rank not in self._meeting.seen_by:
            self._polling.poll(self._exchange, self._rank)
        return self._seen()

    def wait(self) -> torch.Tensor:
        while not self._seen():
            self._exchange.wait(self._rank, self._meeting)
        assert self._out is not None
        return self._out

    def _seen(self) -> bool:
        seen = self._rank in self._meeting.seen_by
        if seen and self._release is not None:
            self._release()
            self._release = None
        return seen

    def _receive(self) -> None:
        if not torch.equal(_bits(self._buffer), _bits(self._meeting.values[self._rank])):
            raise RuntimeError(
                f"rank {self._rank} changed the buffer of average {self._name!r} before it was done"
            )
        if self._out is None:
            self._out = self._meeting.mean().clone()
        else:
            self._out.detach().copy_(self._meeting.mean())


class StagesHandle:
    """The handle of an average that consists of stages. Each starts in the background once the one before is complete.

    Args:
        key: the average's name, and how many times this rank has used it before.
    """

    def __init__(
        self,
        exchange: Exchange,
        rank: int,
        key: tuple[str, int],
        values: torch.Tensor,
        stages: Stages,
        release: Callable[[], object],
    ) -> None:
        self._exchange = exchange
        self._rank = rank
        self._key = key
        self._values = values
        self._stages = stages
        self._release = cache(release)
        self._polling = _Polling()
        self._current: tuple[Exchange, int, CollectiveOperation] | None = None
        self._advance()
        self._begun = torch.cuda.current_stream(values.device).record_event() if values.is_cuda else None

    def done(self) -> bool:
        if self._current is not None:
            self._polling.poll(*self._current[:2])
        if self._current is None:
            self._see_end()
        return self._current is None

    def wait(self) -> torch.Tensor:
        while self._current is not None:
            part, place, meeting = self._current
            part.wait(place, meeting)
        self._see_end()
        return self._values

    def _see_end(self) -> None:
        if self._begun is not None and not self._begun.query():
            self._begun.synchronize()
        self._release()

    def _advance(self) -> None:
        if (stage := next_stage(self._stages, self._values.device)) is None:
            self._current = None
            return
        name, use = self._key
        size, place = len(stage.members), stage.members.index(self._rank)
        part = self._exchange.part(stage.members, stage.members)
        # A stage takes as long as an all-reduce in which a rank sends and receives as many bytes.
        traffic = sum(tensor.nbytes for tensor in (*stage.sends.values(), *stage.receives.values()))
        num_bytes = traffic * size // (4 * max(size - 1, 1))
        kind = f"{stage.label} of average {name!r} (use {use}) of {tuple(self._values.shape)}"
        queued_as = None if stage.is_within_host else stage.label
        sent = self._values, {rank: tensor.clone() for rank, tensor in stage.sends.items()}
        meeting = part.meet(
            place, (f"{name} {stage.label}", use), kind, sent, num_bytes, horovod_kind=queued_as
        )
        meeting.on_seen[place] = partial(self._receive, stage, meeting)
        self._current = part, place, meeting

    def _receive(self, stage: Stage, meeting: CollectiveOperation) -> None:
        self._synchronise()
        for sender, tensor in stage.receives.items():
            _, messages = meeting.values[stage.members.index(sender)]
            with torch.inference_mode():
                tensor.copy_(messages.pop(self._rank))
        self._advance()
        self._synchronise()

    def _synchronise(self) -> None:
        """Orders the work in the background, which is on no rank's stream, with that of all streams."""
        if self._values.is_cuda:
            torch.cuda.synchronize(self._values.device)


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the bits of `tensor`, so that NaN compares equal to itself."""
    flat = tensor.contiguous().reshape(-1)
    # Wider integers compare several times faster.
    return flat.view(torch.int32 if flat.element_size() >= 4 else torch.uint8)


class SimulatedSideChannel(SideChannel):
    """A simulated `SideChannel`. Simulated ranks have no threads, so nothing runs in the background."""

    is_instant = True

    def __init__(self, exchange: Exchange, rank: int) -> None:
        self._exchange = exchange
        self._rank = rank
        self._others: dict[int, SimulatedSideChannel] = {}
        self._status: Callable[[], Any] | None = None
        self._num_gatherings = 0

    def connect(self, channels: dict[int, SimulatedSideChannel]) -> None:
        """Connects this channel to those of all ranks, which are given by rank."""
        self._others = {rank: channel for rank, channel in channels.items() if rank != self._rank}

    def gather_async(self, header: bytes) -> _Gathering:
        assert len(header) <= MAX_HEADER_BYTES
        key = ("side channel", self._num_gatherings)
        self._num_gatherings += 1
        meeting = self._exchange.meet(
            self._rank, key, "collective call", header, len(header), horovod_kind=None
        )
        return _Gathering(meeting, self._rank)

    def publish(self, status: Callable[[], Any], in_background: Callable[[], float]) -> None:
        self._status = status

    def statuses(self) -> dict[int, Any]:
        return {rank: other._status() for rank, other in self._others.items() if other._status is not None}


class SimulatedByteChannel(ByteChannel):
    """A simulated `ByteChannel` for small messages. Each takes the link's latency."""

    def __init__(self, exchange: Exchange, rank: int) -> None:
        self._exchange = exchange
        self._rank = rank
        self._in_flight: defaultdict[int, deque[bytes]] = defaultdict(deque)
        self._inbox: deque[tuple[int, bytes]] = deque()
        self.by_rank: dict[int, SimulatedByteChannel] = {}

    def send(self, to: int, message: bytes) -> None:
        def deliver_oldest() -> None:  # Random delays must not change the order.
            self.by_rank[to]._inbox.append((self._rank, self._in_flight[to].popleft()))

        self._in_flight[to].append(message)
        self._exchange.put_counter(self._rank, to, deliver_oldest)

    def receive(self) -> list[tuple[int, bytes]]:
        return [self._inbox.popleft() for _ in range(len(self._inbox))]


class _Gathering:
    def __init__(self, meeting: CollectiveOperation, rank: int) -> None:
        self._meeting = meeting
        self._rank = rank

    def done(self) -> bool:
        return self._rank in self._meeting.seen_by

    def result(self) -> list[bytes]:
        return [self._meeting.values[rank] for rank in range(self._meeting.size)]
