"""What changing vectors under a lock takes on a cluster: time lines without gradients of workers at their own pace.

Owns who holds a vector when, as the simulated cluster's vectors do it (`simulated/locked_vectors.py`): a change is a
lock, a get, a put and an unlock. Owns, too, when a worker at its own pace begins and waits for an exchange, as such
pages do it; a test holds both against each other to 1e-9. Does not own how messages share links (`network.py`).
Tallies, which nobody waits for, are left out.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import numpy as np

from pushreduce.communication.simulated.cluster.event_queue import EventQueue
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.network import Network
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline

Target = tuple[int, int]
"""The owner of a vector that is changed, and the vector's bytes."""
Targets = Callable[[int, int], Sequence[Target]]
"""(rank, number of its exchange) -> what the exchange changes, in the order in which it asks."""


def asynchronous_exchanges(
    model: ClusterModel, compute_seconds: Seconds, targets: Targets, *, period: int, wait_after: int
) -> Timeline:
    """Workers that begin an exchange at the end of a step, and take further ones while it is under way.

    Args:
        compute_seconds: [iterations, workers].
        targets: what a worker's exchange changes.
        period: steps from the beginning of an exchange to that of the next, at least.
        wait_after: steps after which an exchange is waited for; 0: in the step that began it.
    """
    workers = _Workers(model, compute_seconds, targets, period, wait_after)
    workers.run()
    return Timeline(compute_seconds, np.array(workers.ends))


def shards(rank: int, num_servers: int, num_elements: int, element_bytes: int) -> list[Target]:
    """The shards of a vector on the first `num_servers` ranks, none empty, in the order in which `rank` asks."""
    ends = [num_elements * number // num_servers for number in range(num_servers + 1)]
    owners = [(rank + offset) % num_servers for offset in range(num_servers)]
    sizes = [(owner, (ends[owner + 1] - ends[owner]) * element_bytes) for owner in owners]
    return [(owner, size) for owner, size in sizes if size]


class _Worker:
    __slots__ = ("is_in_flight", "is_waiting", "num_exchanges", "num_to_come", "step", "steps_since")

    def __init__(self) -> None:
        self.step = self.steps_since = self.num_exchanges = 0
        self.num_to_come = 0
        """Changes of the exchange under way that are not over."""
        self.is_in_flight = False
        """The exchange has been begun, and not been taken."""
        self.is_waiting = False


class _Workers:
    """One run. The methods are events, in the order of a worker's step."""

    def __init__(
        self, model: ClusterModel, compute_seconds: Seconds, targets: Targets, period: int, wait_after: int
    ) -> None:
        num_iterations, num_workers = compute_seconds.shape
        self._compute_seconds: list[list[float]] = compute_seconds.tolist()
        self._num_iterations = num_iterations
        self._targets, self._period, self._wait_after = targets, period, wait_after
        self._queue = EventQueue()
        self._vectors = Vectors(model, self._queue, num_workers)
        self._workers = [_Worker() for _ in range(num_workers)]
        self.ends = [[0.0] * num_workers for _ in range(num_iterations)]

    def run(self) -> None:
        for rank in range(len(self._workers)):
            self._queue.at(self._compute_seconds[0][rank], partial(self._computed, rank))
        gc.disable()  # no cycles come about, and looking for them takes a tenth of the time
        try:
            self._queue.run()
        finally:
            gc.enable()
        assert all(worker.step == self._num_iterations for worker in self._workers), "a worker waits for ever"

    def _computed(self, rank: int) -> None:
        worker = self._workers[rank]
        worker.steps_since += 1
        if worker.is_in_flight:
            if not worker.num_to_come:
                worker.is_in_flight = False
            elif worker.steps_since >= self._wait_after:
                worker.is_waiting = True
                return
        self._go_on(rank)

    def _go_on(self, rank: int) -> None:
        """Nothing that is to be waited for is under way."""
        worker = self._workers[rank]
        if not worker.is_in_flight and worker.steps_since >= self._period:
            worker.is_in_flight, worker.steps_since = True, 0
            targets = self._targets(rank, worker.num_exchanges)
            worker.num_exchanges += 1
            worker.num_to_come = len(targets)
            for owner, num_bytes in targets:
                self._vectors.change(rank, owner, num_bytes, partial(self._changed, rank))
            if self._wait_after == 0:
                worker.is_waiting = True
                return
        now = self._queue.now()
        self.ends[worker.step][rank] = now
        worker.step += 1
        if worker.step < self._num_iterations:
            self._queue.at(now + self._compute_seconds[worker.step][rank], partial(self._computed, rank))

    def _changed(self, rank: int) -> None:
        worker = self._workers[rank]
        worker.num_to_come -= 1
        if worker.is_waiting and not worker.num_to_come:
            worker.is_waiting = worker.is_in_flight = False
            self._go_on(rank)


class Vectors:
    """A queue for every rank's vector; whoever is first in it gets the vector, and puts it back if it has changed it.

    Args:
        model: of the cluster.
        queue: the virtual time.
        num_ranks: of which each has a vector.
        network: that others use, too; default: one of these vectors' own.
    """

    def __init__(
        self, model: ClusterModel, queue: EventQueue, num_ranks: int, network: Network | None = None
    ) -> None:
        self._queue, self._latency_seconds = queue, model.latency_seconds
        self._hand_over_seconds = cache(model.hand_over_seconds)
        self._hosts = [model.host_of(rank) for rank in range(num_ranks)]
        self.network = network or Network(
            self._hosts[-1] + 1,
            bits_per_second=model.link_bits_per_second,
            latency_seconds=model.latency_seconds,
            now=queue.now,
            at=queue.at,
        )
        self._waiting: list[deque[_Change]] = [deque() for _ in range(num_ranks)]

    def change(
        self,
        rank: int,
        owner: int,
        num_bytes: int,
        done: Callable[[], None],
        function: Callable[[], bool] = lambda: True,
    ) -> None:
        """`function` is called when `rank` has the vector, and says whether it changes it; `done` at the end."""
        self._tell(rank, owner, partial(self._asked, owner, _Change(rank, num_bytes, function, done)))

    def _asked(self, owner: int, change: _Change) -> None:
        self._waiting[owner].append(change)
        if len(self._waiting[owner]) == 1:
            self._grant(owner)

    def _grant(self, owner: int) -> None:
        change = self._waiting[owner][0]
        self._put(owner, change.rank, change.num_bytes, partial(self._got, owner))

    def _got(self, owner: int) -> None:
        change = self._waiting[owner][0]
        release = partial(self._release, owner)
        if change.function():
            self._put(change.rank, owner, change.num_bytes, release)
        else:
            self._tell(change.rank, owner, release)

    def _tell(self, rank: int, owner: int, told: Callable[[], None]) -> None:
        """By a counter."""
        if self._hosts[rank] == self._hosts[owner]:
            told()
        else:
            self._queue.at(self._queue.now() + self._latency_seconds, told)

    def _put(self, source: int, target: int, num_bytes: int, arrived: Callable[[], None]) -> None:
        handed_over = self._queue.now() + self._hand_over_seconds(num_bytes)
        hosts = self._hosts[source], self._hosts[target]
        if hosts[0] != hosts[1]:
            arrived = partial(self.network.transfer, *hosts, num_bytes, arrived)
        self._queue.at(handed_over, arrived)

    def _release(self, owner: int) -> None:
        change = self._waiting[owner].popleft()
        if self._waiting[owner]:
            self._grant(owner)
        change.done()


class _Change(NamedTuple):
    rank: int
    """Whose it is."""
    num_bytes: int
    function: Callable[[], bool]
    done: Callable[[], None]
