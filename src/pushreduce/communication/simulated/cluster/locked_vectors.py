"""The cost model of asynchronous workers that update locked vectors, without gradients.

As in `simulated/locked_vectors.py`, a change is a lock, a get, a put and an unlock. Workers start and wait for
exchanges as the asynchronous algorithms do, and a test checks that both agree to 1e-9. `network.py` models how messages
share links. Control counters are left out, because no worker waits for them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import NamedTuple

import numpy as np

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.network import Network
from pushreduce.communication.simulated.cluster.queues import EventQueue
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline

Target = tuple[int, int]
"""The owner of a vector to change, and the vector's size in bytes."""
Targets = Callable[[int, int], Sequence[Target]]
"""Maps a rank and the number of its exchange to the vectors that the exchange changes, in request order."""

_LOCKING_LATENCIES, _UNLOCKING_LATENCIES = 3, 4
"""The latencies that are added for taking and for releasing a lock.

Taking and releasing a free lock are two round trips each (`mpi/rma/vector_windows.py`). A simulated run counts only the
first message, and these are the remaining ones.
"""


def asynchronous_exchanges(
    model: ClusterModel,
    compute_seconds: Seconds,
    targets: Targets,
    *,
    period: int,
    wait_after: int,
    has_real_locks: bool = False,
) -> Timeline:
    """Returns the timeline of workers that start an exchange after a step and keep stepping while it is in flight.

    Args:
        compute_seconds: the compute time of each step, with shape [iterations, workers].
        targets: gives the vectors that each exchange changes.
        period: the minimum number of steps between the starts of two exchanges.
        wait_after: the number of steps after which a worker waits for its exchange. With 0, it waits in the same step.
        has_real_locks: see `Vectors`.
    """
    num_iterations, num_workers = compute_seconds.shape
    seconds: list[list[float]] = compute_seconds.tolist()
    queue = EventQueue()
    vectors = Vectors(model, queue, num_workers, has_real_locks=has_real_locks)
    workers = [_Worker() for _ in range(num_workers)]
    ends = [[0.0] * num_workers for _ in range(num_iterations)]

    # These functions are the events of a worker's step, in order.
    def computed(rank: int) -> None:
        worker = workers[rank]
        worker.steps_since += 1
        if worker.is_in_flight:
            if not worker.num_pending:
                worker.is_in_flight = False
            elif worker.steps_since >= wait_after:
                worker.is_waiting = True
                return
        end_step(rank)

    def end_step(rank: int) -> None:
        """Starts an exchange if one is due, and ends the step unless the worker must wait for that exchange."""
        worker = workers[rank]
        if not worker.is_in_flight and worker.steps_since >= period:
            worker.is_in_flight = True
            worker.steps_since = 0
            changes = targets(rank, worker.num_exchanges)
            worker.num_exchanges += 1
            worker.num_pending = len(changes)
            for owner, num_bytes in changes:
                vectors.change(rank, owner, num_bytes, partial(changed, rank))
            if wait_after == 0:
                worker.is_waiting = True
                return
        now = queue.now()
        ends[worker.step][rank] = now
        worker.step += 1
        if worker.step < num_iterations:
            queue.at(now + seconds[worker.step][rank], partial(computed, rank))

    def changed(rank: int) -> None:
        worker = workers[rank]
        worker.num_pending -= 1
        if worker.is_waiting and not worker.num_pending:
            worker.is_waiting = worker.is_in_flight = False
            end_step(rank)

    queue.run_workers(seconds[0], computed)
    assert all(worker.step == num_iterations for worker in workers), "a worker is deadlocked"
    return Timeline(compute_seconds, np.array(ends))


def shards(rank: int, num_servers: int, num_elements: int, element_bytes: int) -> list[Target]:
    """Returns the non-empty shards of a vector on the first `num_servers` ranks, in the request order of `rank`."""
    ends = [num_elements * number // num_servers for number in range(num_servers + 1)]
    owners = [(rank + offset) % num_servers for offset in range(num_servers)]
    sizes = [(owner, (ends[owner + 1] - ends[owner]) * element_bytes) for owner in owners]
    return [(owner, size) for owner, size in sizes if size]


@dataclass(slots=True)
class _Worker:
    step: int = 0
    steps_since: int = 0
    num_exchanges: int = 0
    num_pending: int = 0
    """The number of unfinished changes of the current exchange."""
    is_in_flight: bool = False
    """Whether an exchange has started and its result has not been collected yet."""
    is_waiting: bool = False


class Vectors:
    """A lock queue for each rank's vector. The first in a queue gets the vector, and puts it back if it has changed it.

    Args:
        model: the model of the cluster.
        queue: the event queue that keeps the virtual time.
        num_ranks: the number of ranks, each of which has one vector.
        network: a network that is shared with other traffic. By default, the vectors get their own.
        has_real_locks: whether a lock on another host takes the round trips that it takes with MPI.
    """

    def __init__(
        self,
        model: ClusterModel,
        queue: EventQueue,
        num_ranks: int,
        network: Network | None = None,
        *,
        has_real_locks: bool = False,
    ) -> None:
        self._queue = queue
        self._latency_seconds = model.latency_seconds
        self._flush_seconds = model.flush_seconds
        self._has_real_locks = has_real_locks
        self._hand_over_seconds = cache(model.hand_over_seconds)
        self._hosts = [model.host_of(rank) for rank in range(num_ranks)]
        self.network = network or model.new_network(num_ranks, queue.now, queue.at)
        self._waiting: list[deque[_Change]] = [deque() for _ in range(num_ranks)]

    def change(
        self,
        rank: int,
        owner: int,
        num_bytes: int,
        done: Callable[[], None],
        function: Callable[[], bool] = lambda: True,
    ) -> None:
        """Starts a change. `function` runs once `rank` has the vector and says whether it wrote. `done` runs last."""
        is_slow = self._has_real_locks and self._hosts[rank] != self._hosts[owner]
        if is_slow:
            done = partial(self._queue.after, _UNLOCKING_LATENCIES * self._latency_seconds, done)
        enqueue = partial(self._enqueue, owner, _Change(rank, num_bytes, function, done))
        if is_slow:
            enqueue = partial(self._queue.after, _LOCKING_LATENCIES * self._latency_seconds, enqueue)
        self._send_counter(rank, owner, enqueue)

    def _enqueue(self, owner: int, change: _Change) -> None:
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
            self._send_counter(change.rank, owner, release)

    def _send_counter(self, rank: int, owner: int, on_arrival: Callable[[], None]) -> None:
        """Sends a counter, which takes one latency between hosts and no time within a host."""
        if self._hosts[rank] == self._hosts[owner]:
            on_arrival()
        else:
            self._queue.at(self._queue.now() + self._latency_seconds, on_arrival)

    def _put(self, source: int, target: int, num_bytes: int, arrived: Callable[[], None]) -> None:
        handed_over = self._queue.now() + self._hand_over_seconds(num_bytes)
        hosts = self._hosts[source], self._hosts[target]
        if hosts[0] != hosts[1]:
            # A get needs a request, and a put needs the reply to its flush.
            flush = partial(self._queue.after, self._flush_seconds, arrived)
            arrived = partial(self.network.transfer, *hosts, num_bytes, flush)
        self._queue.at(handed_over, arrived)

    def _release(self, owner: int) -> None:
        change = self._waiting[owner].popleft()
        if self._waiting[owner]:
            self._grant(owner)
        change.done()


class _Change(NamedTuple):
    rank: int
    """The rank that makes the change."""
    num_bytes: int
    function: Callable[[], bool]
    done: Callable[[], None]
