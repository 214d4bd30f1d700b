"""The `HostNetwork` of a simulated cluster, whose hosts can be killed, suspended and cut off at any virtual time."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from pushreduce.communication.interface.host_network import HostNetwork, Mesh, Signal, Transfer
from pushreduce.communication.simulated.communicator import SimulatedCommunicator
from pushreduce.communication.simulated.exchange import Exchange
from pushreduce.communication.simulated.scheduler import Scheduler
from pushreduce.communication.simulated.transport import JitteryTransport

_POLL_SECONDS, _TRIPS_TO_CONNECT = 0.2, 6


class _KilledError(BaseException):
    """Ends the two ranks of a host."""


class SimulatedHosts:
    """Hosts with one rank each. A host that is started again is a new host with the same label.

    Args:
        labels: one for every start of a host.
        listed: the labels that the user lists.
        bytes_per_second: the speed of each host's link, unless its network is given another.
        jitter: each delay is longer by this share, times an exponential random number.
        relay: the label of the only host that takes calls. The others then need it to reach each other.
    """

    def __init__(
        self,
        labels: Sequence[str],
        listed: Sequence[str],
        *,
        seed: int = 0,
        round_trip_seconds: float = 0.05,
        bytes_per_second: float = math.inf,
        jitter: float = 0.5,
        relay: str | None = None,
    ) -> None:
        self.scheduler, self.relay = Scheduler(2 * len(labels), seed), relay
        self._round_trip_seconds, self.bytes_per_second, self._jitter = (
            round_trip_seconds,
            bytes_per_second,
            jitter,
        )
        self.hosts = [SimulatedNetwork(self, index, label, listed) for index, label in enumerate(labels)]
        self.meshes: dict[str, dict[str, _Mesh]] = defaultdict(dict)
        self.num_changes = 0
        self._cuts: list[tuple[frozenset[str], frozenset[str] | None]] = []
        self._retries: list[Callable[[], None]] = []

    def run[T](self, body: Callable[[SimulatedCommunicator, SimulatedNetwork], T]) -> list[T | None]:
        """Runs `body` on every host, and returns the results. That of a host that has been killed is None."""
        transport = JitteryTransport(
            self.scheduler, average_seconds=lambda *_: 0.0, put_seconds=lambda *_: 0.0, jitter=0.0
        )

        def train(index: int) -> T | None:
            communicator = SimulatedCommunicator(Exchange(self.scheduler, transport, [index]), 0, 1)
            host = communicator.clock = self.hosts[index]
            try:
                with suppress(_KilledError):
                    return body(communicator, host)
                return None
            finally:
                self.kill(host, is_silent=False)

        bodies: list[Callable[[], Any]] = [partial(train, index) for index in range(len(self.hosts))]
        return self.scheduler.run([*bodies, *(each.run_background for each in self.hosts)])[: len(self.hosts)]

    def delay(self, num_round_trips: float = 1.0) -> float:
        return (
            num_round_trips
            * self._round_trip_seconds
            * (1 + self._jitter * self.scheduler.random.expovariate(1))
        )

    # -- events ----------------------------------------------------------------------------------------------------

    def kill(self, host: SimulatedNetwork, *, is_silent: bool) -> None:
        """Ends a host. The others notice at once, unless it `is_silent` as after a power failure."""
        if not host.is_dead:
            host.is_dead, host.has_said_goodbye = True, not is_silent
            self.note_change()
            for signal in host.signals:
                signal.set()

    def suspend(self, host: SimulatedNetwork, seconds: float) -> None:
        host.suspended_until = self.scheduler.now + seconds
        host.num_suspensions += 1
        self.note_change()
        self.scheduler.at(host.suspended_until, self.note_change)

    def cut(self, labels: Collection[str], seconds: float, others: Collection[str] | None = None) -> None:
        """Cuts the links from some hosts to `others`, which by default are all the other hosts."""
        self._cuts.append(cut := (frozenset(labels), None if others is None else frozenset(others)))
        self.note_change()

        def mend() -> None:
            self._cuts.remove(cut)
            self.note_change()

        self.scheduler.at(self.scheduler.now + seconds, mend)

    def note_change(self) -> None:
        self.num_changes += 1
        retries, self._retries = self._retries, []
        for each in retries:
            self.scheduler.at(self.scheduler.now + self.delay(), each)

    def reaches(self, first: SimulatedNetwork, second: SimulatedNetwork) -> bool:
        if not (first.is_awake and second.is_awake):
            return False
        if self.relay not in (None, first.label, second.label) and first is not second:
            relays = (each for each in self.hosts if each.label == self.relay and each.status is not None)
            if not any(self.reaches(first, each) and self.reaches(each, second) for each in relays):
                return False
        pairs = (first.label, second.label), (second.label, first.label)
        return not any(
            one in inside and (other not in inside if outside is None else other in outside)
            for inside, outside in self._cuts
            for one, other in pairs
        )

    def retry_after_change(self, action: Callable[[], None]) -> None:
        self._retries.append(action)


class SimulatedNetwork(HostNetwork):
    """One start of a host. It is also that host's clock, which stands still while the host is suspended."""

    def __init__(self, world: SimulatedHosts, index: int, label: str, listed: Sequence[str]) -> None:
        self.world, self._scheduler = world, world.scheduler
        self.name, self.label, self.listed = (
            f"{world.scheduler.random.getrandbits(24):06x}.{index}",
            label,
            listed,
        )
        self.entry = label if label in listed else ""
        self.clock = self
        self.bytes_per_second, self.busy_until = world.bytes_per_second, 0.0
        self.is_dead = self.has_said_goodbye = False
        self.suspended_until = 0.0
        self.status: Any = None
        self.signals: list[Signal] = []
        self.news, self._has_started, self._has_returned = (self.new_signal() for _ in range(3))
        self._background: Callable[[], None] | None = None
        self._statuses: Mapping[str, Any] = {}
        self._silent_since: dict[str, float] = {}
        self._num_changes_seen = -1

    @property
    def is_awake(self) -> bool:
        return not self.is_dead and self._scheduler.now >= self.suspended_until

    def now(self) -> float:
        return self._scheduler.now

    def sleep(self, seconds: float) -> None:
        self._scheduler.sleep(seconds)
        self.resume()

    def resume(self) -> None:
        """Returns once the calling rank may run."""
        while not self.is_awake:
            if self.is_dead:
                raise _KilledError
            self._scheduler.sleep(self.suspended_until - self._scheduler.now)

    def start(self, job: Mapping[str, str], status_type: type, background: Callable[[], None]) -> None:
        self._background = background
        self._has_started.set()
        self._poll()

    def run_background(self) -> None:
        with suppress(_KilledError):
            self._has_started.wait(math.inf)
            assert self._background is not None
            self._background()
            self._has_returned.set()

    def publish(self, status: Any, *, is_running: bool) -> None:
        self.status = status
        self.world.num_changes += 1

    def statuses(self) -> Mapping[str, Any]:
        return self._statuses

    def _poll(self) -> None:
        world, now = self.world, self.now()
        if self.is_dead:
            return
        self._scheduler.at(now + _POLL_SECONDS * self._scheduler.random.uniform(0.5, 1.5), self._poll)
        if not self.is_awake or (self._num_changes_seen == world.num_changes and not self._silent_since):
            return
        self._num_changes_seen, statuses, silent_since = world.num_changes, {}, {}
        for other in world.hosts:
            if other is self or other.status is None:
                continue
            if world.reaches(self, other):
                statuses[other.name] = other.status
            elif other.name in self._statuses and not other.has_said_goodbye:
                since = max(self._silent_since.get(other.name, now), self.suspended_until)
                if now - since < self.patience_seconds:
                    statuses[other.name], silent_since[other.name] = self._statuses[other.name], since
        self._silent_since = silent_since
        if statuses != self._statuses:
            self._statuses = statuses
            self.is_relayed = world.relay not in (None, self.label) and len(statuses) > 1
            self.news.set()

    def has_departed(self, name: str) -> bool:
        return any(each.name == name and each.has_said_goodbye for each in self.world.hosts)

    def connect(self, token: str, names: Sequence[str], *, is_for_model: bool = False) -> Mesh:
        return _Mesh(self, self.world.meshes[token], names)

    def new_signal(self) -> Signal:
        self.signals.append(signal := _Signal(self))
        return signal

    def close(self) -> None:
        if self._background is not None and not self.is_dead:
            self._has_returned.wait(math.inf)
        self.world.kill(self, is_silent=False)


class _Signal:
    def __init__(self, host: SimulatedNetwork) -> None:
        self._host, self._scheduler, self._is_set = host, host.world.scheduler, False
        self._waiter: list[int] = []

    def set(self) -> None:
        self._is_set = True
        if self._waiter:
            self._scheduler.at(self._scheduler.now, partial(self._wake, self._waiter))

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float) -> None:
        if not self._is_set:
            self._waiter = [self._scheduler.running_rank()]
            if timeout < math.inf:
                self._scheduler.at(self._scheduler.now + timeout, partial(self._wake, self._waiter))
            self._scheduler.wait(lambda: f"a signal on {self._host.label}")
        self._host.resume()

    def _wake(self, waiter: list[int]) -> None:
        if waiter:
            self._scheduler.wake(waiter.pop())


class _Mesh(Mesh):
    """One host's end. Each host receives a transfer at its own time, and only if it reaches all others then."""

    def __init__(self, host: SimulatedNetwork, ends: dict[str, _Mesh], names: Sequence[str]) -> None:
        assert host.name not in ends, "a token was used twice"
        self._host, self._world, self._ends, self._names = host, host.world, ends, names
        self._is_closed = False
        self._posted: dict[int, tuple[Sequence[bytes], Transfer, float]] = {}
        self._num_posted = 0
        self._counts: dict[int, int] = next(iter(ends.values()))._counts if ends else defaultdict(int)
        """How many hosts have posted each transfer. All ends share it."""
        ends[host.name] = self
        self.exchange([b""] * len(names))

    def exchange(self, messages: Sequence[bytes]) -> Transfer:
        number, self._num_posted, transfer = self._num_posted, self._num_posted + 1, Transfer()
        self._posted[number] = messages, transfer, self._host.now()
        self._counts[number] += 1
        if self._counts[number] == len(self._names):
            del self._counts[number]
            self._send(number)
        return transfer

    def _send(self, number: int) -> None:
        ends, world = [self._ends[name] for name in self._names], self._world
        sent, transfers, starts = zip(*(each._posted.pop(number) for each in ends), strict=True)
        by_receiver, seconds = [[each[rank] for each in sent] for rank in range(len(ends))], []
        for rank, end in enumerate(ends):
            num_bytes = max(sum(map(len, each)) - len(each[rank]) for each in (by_receiver[rank], sent[rank]))
            host = end._host
            seconds.append(num_bytes / host.bytes_per_second)
            host.busy_until = max(host.busy_until, world.scheduler.now) + seconds[-1]
        trips = 1 if number else _TRIPS_TO_CONNECT
        if len(ends) <= 1:
            trips = 0
        sent_at = max(each._host.busy_until for each in ends)
        for end, transfer, received, start, own in zip(
            ends, transfers, by_receiver, starts, seconds, strict=True
        ):
            transfer.delays = [
                max(at - start, 0.0) + max(its, own) for at, its in zip(starts, seconds, strict=True)
            ]
            world.scheduler.at(sent_at + world.delay(trips), partial(end._deliver, ends, transfer, received))

    def _deliver(self, ends: Sequence[_Mesh], transfer: Transfer, received: list[bytes]) -> None:
        if self._is_closed or self._host.is_dead:
            return
        if all(self._world.reaches(self._host, each._host) for each in ends):
            transfer.received, self.is_connected = received, True
            self._host.news.set()
        else:
            self._world.retry_after_change(partial(self._deliver, ends, transfer, received))

    def close(self) -> None:
        self._is_closed = True
