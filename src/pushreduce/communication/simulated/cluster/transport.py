"""The transport that runs the real algorithms, with real gradients, on a cluster model in virtual time.

It maps each operation of a communicator to the costs in `model.py`, and it models Horovod's queue. `network.py` models
how concurrent messages share links. The ranks account for their own compute time with `communicator.clock.sleep`.

Horovod's operations, collectives that bypass Horovod, compressed averages and mailbox messages do not queue behind each
other. All-reduces smaller than `ring_from_bytes`, barriers and counters take no bandwidth from other transfers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.network import Network
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.simulated.scheduler import Scheduler

_HOROVODS_KINDS = ("average of", "broadcast")
"""How the kinds of Horovod's own operations begin. The other queued ones are the stages of compressed averages."""


def simulated_cluster(
    model: ClusterModel, *, num_ranks: int | None = None, seed: int = 0
) -> SimulatedCluster:
    """Returns a simulated cluster of the first `num_ranks` ranks of `model`, or of all its ranks by default.

    Args:
        seed: determines the order of simultaneous events, and the initial state of each rank's torch generator.
    """
    num_ranks = model.num_ranks if num_ranks is None else num_ranks
    if not 1 <= num_ranks <= model.num_ranks:
        raise ValueError(
            f"{num_ranks} ranks do not fit a cluster of {model.num_ranks}: choose 1 to {model.num_ranks}"
        )
    return SimulatedCluster(
        num_ranks,
        seed=seed,
        ranks_per_host=model.ranks_per_host,
        transport=partial(ClusterTransport, model),
    )


class ClusterTransport:
    """The `Transport` of one run on the cluster that `model` describes."""

    def __init__(self, model: ClusterModel, scheduler: Scheduler) -> None:
        self._model, self._scheduler = model, scheduler
        self._network = model.new_network(model.num_ranks, lambda: scheduler.now, scheduler.at)
        self._horovod = _HorovodQueue(model, self._network, scheduler)

    def collective(
        self,
        members: Sequence[int],
        num_bytes: int,
        *,
        horovod_kind: str | None,
        show_end: Callable[[int], None],
    ) -> None:
        """Charges a broadcast like an all-reduce, and a call that bypasses Horovod like one without negotiation."""
        scheduler = self._scheduler
        show_all = partial(_show_end_to_all, scheduler, len(members), show_end)
        if len(members) == 1:  # A single rank only copies.
            scheduler.at(scheduler.now, show_all)
        elif horovod_kind is not None and not horovod_kind.startswith(_HOROVODS_KINDS):
            self._send_directly(members, num_bytes, show_all)
        elif horovod_kind is not None:
            self._horovod.add(_Operation(members, horovod_kind, num_bytes, [show_all]))
        else:
            costs = _costs(self._model, members, num_bytes)
            scheduler.at(scheduler.now + costs.message_seconds, show_all)

    def _send_directly(self, members: Sequence[int], num_bytes: int, done: Callable[[], None]) -> None:
        """Runs a stage of a compressed average, which loads each link like an all-reduce of `num_bytes`."""
        model, scheduler, size = _seen_by(self._model, members), self._scheduler, len(members)
        sent_bytes = 2 * (size - 1) / size * num_bytes
        seconds = model.direct_seconds(sent_bytes, size) + model.direct_latency_seconds(2, size) / 2
        hosts = sorted({self._model.host_of(rank) for rank in members})
        link_bytes = model.direct_link_bytes(sent_bytes, size)
        _run_flows(model, self._network, scheduler, _Costs(seconds, hosts, link_bytes), done)

    def put(self, source: int, target: int, num_bytes: int, on_arrival: Callable[[], None]) -> None:
        """Charges the put's overhead, followed by a transfer and a flush if the ranks are on different hosts."""
        model, scheduler = self._model, self._scheduler
        hosts = model.host_of(source), model.host_of(target)
        handed_over = scheduler.now + model.hand_over_seconds(num_bytes)

        def flush() -> None:
            scheduler.at(scheduler.now + model.flush_seconds, on_arrival)

        landed = on_arrival if hosts[0] == hosts[1] else flush
        scheduler.at(handed_over, partial(self._network.transfer, *hosts, num_bytes, landed))

    def put_counter(self, source: int, target: int, on_arrival: Callable[[], None]) -> None:
        """Charges one latency if the ranks are on different hosts."""
        is_remote = self._model.host_of(source) != self._model.host_of(target)
        latency = self._model.latency_seconds if is_remote else 0.0
        self._scheduler.at(self._scheduler.now + latency, on_arrival)


@dataclass
class _Operation:
    """An operation that all of its members have posted to Horovod."""

    members: Sequence[int]
    kind: str
    num_bytes: int
    show_ends: list[Callable[[], None]]


class _HorovodQueue:
    """A model of Horovod's background thread.

    Whenever the thread is idle, it negotiates everything that all ranks have posted, fuses operations of the same kind,
    and runs the results one after another.

    A ring all-reduce is modelled as one flow from each host to the next, with all bytes that cross that link, followed
    by the remaining time of a ring on idle links. Rings and messages therefore slow each other down. The model is
    optimistic if a ring is delayed at several hosts in turn, because a real ring would then finish later than its
    slowest flow.
    """

    def __init__(self, model: ClusterModel, network: Network, scheduler: Scheduler) -> None:
        self._model, self._network, self._scheduler = model, network, scheduler
        self._posted: list[_Operation] = []
        self._negotiated: list[_Operation] = []  # The first one is running.

    def add(self, operation: _Operation) -> None:
        self._posted.append(operation)
        # Negotiate in a separate event, so that it includes everything that this rank posts at the same instant.
        self._scheduler.at(self._scheduler.now, self._negotiate)

    def _negotiate(self) -> None:
        if self._negotiated or not self._posted:
            return
        fused: dict[tuple[tuple[int, ...], str], _Operation] = {}
        for operation in self._posted:
            key = tuple(operation.members), operation.kind
            if key in fused:
                fused[key].num_bytes += operation.num_bytes
                fused[key].show_ends += operation.show_ends
            else:
                fused[key] = operation
        self._negotiated, self._posted = list(fused.values()), []
        seconds = max(
            _seen_by(self._model, each.members).negotiation_seconds(len(each.members))
            for each in self._negotiated
        )
        self._scheduler.at(self._scheduler.now + seconds, self._begin)

    def _begin(self) -> None:
        operation = self._negotiated[0]
        costs = _costs(self._model, operation.members, operation.num_bytes)
        _run_flows(self._model, self._network, self._scheduler, costs, self._end)

    def _end(self) -> None:
        for show_all in self._negotiated.pop(0).show_ends:
            show_all()
        if self._negotiated:
            self._begin()
        else:
            self._negotiate()


def _run_flows(
    model: ClusterModel, network: Network, scheduler: Scheduler, costs: _Costs, done: Callable[[], None]
) -> None:
    """Sends one flow from each host to the next, and calls `done` after them and the rest of the time on idle links."""
    if not costs.link_bytes:
        scheduler.at(scheduler.now + costs.message_seconds, done)
        return
    link_seconds = model.latency_seconds + 8 * costs.link_bytes / model.link_bits_per_second
    num_flows = len(costs.hosts)

    def arrived() -> None:
        nonlocal num_flows
        num_flows -= 1
        if not num_flows:
            scheduler.at(scheduler.now + max(0.0, costs.message_seconds - link_seconds), done)

    for source, target in zip(costs.hosts, [*costs.hosts[1:], costs.hosts[0]], strict=True):
        network.transfer(source, target, costs.link_bytes, arrived)


def _show_end_to_all(scheduler: Scheduler, size: int, show_end: Callable[[int], None]) -> None:
    for member in range(size):  # The scheduler runs these in random order.
        scheduler.at(scheduler.now, partial(show_end, member))


@dataclass(frozen=True)
class _Costs:
    """The costs of a collective operation between two or more ranks."""

    message_seconds: float
    """The time on idle links, without Horovod's negotiation."""
    hosts: Sequence[int]
    link_bytes: float
    """The bytes that each of `hosts` sends to the next, if the operation uses a ring."""


def _seen_by(model: ClusterModel, members: Sequence[int]) -> ClusterModel:
    """Returns the cluster of `members`. If they are host leaders, each has a link to itself."""
    return model.leaders() if len({model.host_of(rank) for rank in members}) == len(members) else model


def _costs(model: ClusterModel, members: Sequence[int], num_bytes: int) -> _Costs:
    size, hosts = len(members), sorted({model.host_of(rank) for rank in members})
    model = _seen_by(model, members)
    ring_size = len(hosts) if model.averages_hosts_first else size
    num_full, rest = divmod(num_bytes, model.segment_bytes)
    ring_bytes = rest if rest >= model.ring_from_bytes else 0
    if model.segment_bytes >= model.ring_from_bytes:
        ring_bytes += num_full * model.segment_bytes
    return _Costs(
        model.average_message_seconds(num_bytes, size),
        hosts,
        2 * (ring_size - 1) / ring_size * ring_bytes if len(hosts) > 1 else 0.0,
    )
