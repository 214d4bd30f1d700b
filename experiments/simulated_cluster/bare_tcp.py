#!/usr/bin/env python3
"""What TCP alone makes of the messages of gossip, on the emulated network of 1 Gbit/s: no MPI and no training.

    sudo env PATH="$PATH" python experiments/simulated_cluster/bare_tcp.py     in the activated environment; two minutes

Writes bare_tcp.md. One process holds a socket in every host's network namespace: so there is one clock, and next to
nothing to compute. Three questions: how long does a small message wait beside large ones; how long does a large one
take while its receiver is sending, too; and what do workers take for an iteration that send and wait as SGP, OSGP(1)
and D-PSGD do, where a message counts as soon as its last byte has come? Times are those of the emulated network.
"""

from __future__ import annotations

import ctypes
import socket
import statistics
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
sys.path.insert(0, str(FOLDER.parent / "speed"))
import measure  # noqa: E402
import numpy as np  # noqa: E402
from pieces import JITTER, NETWORKS, NUM_PARAMETERS  # noqa: E402

from experiments.harness.readme_tables import insert_table  # noqa: E402
from pushreduce.cluster.emulated.namespaces import find  # noqa: E402
from pushreduce.communication.interface.topology import build_topology  # noqa: E402
from pushreduce.communication.simulated.cluster.gossip import gossip  # noqa: E402
from pushreduce.communication.simulated.cluster.model import load_cluster_model  # noqa: E402

NAME = "baretcp"
PIECE = next(piece for piece in NETWORKS if piece.network == "1 Gbit/s")
MESSAGE_BYTES, SMALL_BYTES = 4 * NUM_PARAMETERS, 8
NUM_REPETITIONS, NUM_ROUNDS = 6, 12
PATTERNS = {  # graph, rounds that a message may be late, slots, whether it leaves before the gradient is computed
    "SGP": ("exponential", 0, 1, False),
    "OSGP(1)": ("exponential", 1, 2, False),
    "D-PSGD": ("undirected-ring", 0, 2, True),
}
_CLONE_NEWNET = 0x40000000


class Hosts:
    """Connections between the hosts of a cluster, all ends of which are this process's."""

    def __init__(self, name: str) -> None:
        self._cluster = find(name)
        self._sockets: list[socket.socket] = []
        self._listeners = []
        for host in self._cluster.hosts:
            with self._inside(host):
                self._listeners.append(socket.create_server((self._cluster.address(host), 0)))

    def connect(self, source: int, target: int) -> tuple[socket.socket, socket.socket]:
        """Both ends."""
        with self._inside(self._cluster.hosts[source]):
            near = socket.create_connection(self._listeners[target].getsockname())
        far, _ = self._listeners[target].accept()
        for each in (near, far):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._sockets.append(each)
        return near, far

    @contextmanager
    def _inside(self, host: str) -> Iterator[None]:
        """New sockets of this thread are that host's. Who stays there ends with the cluster."""
        with (
            open("/proc/thread-self/ns/net") as own,
            open(f"/run/netns/{self._cluster.namespace(host)}") as its,
        ):
            _enter(its.fileno())
            try:
                yield
            finally:
                _enter(own.fileno())


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace")


def receive(connection: socket.socket, num_bytes: int) -> None:
    """Returns when they have come."""
    while num_bytes:
        num_bytes -= len(connection.recv(min(num_bytes, 1 << 18)))


def at_once(actions: Sequence[Callable[[], None]]) -> None:
    """Each in a thread; returns when all are over."""
    threads = [threading.Thread(target=action) for action in actions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def send_all(
    connections: Sequence[tuple[socket.socket, socket.socket]], delays: Sequence[float]
) -> list[float]:
    """Seconds that a large message takes on each connection, begun after so many seconds."""
    seconds = [0.0] * len(connections)

    def send(number: int) -> None:
        time.sleep(delays[number])
        begun[number] = time.perf_counter()
        connections[number][0].sendall(bytes(MESSAGE_BYTES))

    def take(number: int) -> None:
        receive(connections[number][1], MESSAGE_BYTES)
        seconds[number] = time.perf_counter() - begun[number]

    begun = [0.0] * len(connections)
    at_once([partial(action, number) for number in range(len(connections)) for action in (send, take)])
    return seconds


def small_waits(hosts: Hosts, flows: Sequence[tuple[int, int]], pair: tuple[int, int]) -> tuple[float, float]:
    """Seconds there and back between `pair` beside large messages: at any moment on average, and at most."""
    large = [hosts.connect(*flow) for flow in flows]
    near, far = hosts.connect(*pair)
    waits = []
    for _ in range(NUM_REPETITIONS):
        is_over = threading.Event()

        def ask(is_over: threading.Event = is_over) -> None:
            while not is_over.is_set():
                start = time.perf_counter()
                near.sendall(bytes(SMALL_BYTES))
                receive(far, SMALL_BYTES)
                far.sendall(bytes(SMALL_BYTES))
                receive(near, SMALL_BYTES)
                waits.append(time.perf_counter() - start)
                time.sleep(1e-3)

        def load(is_over: threading.Event = is_over) -> None:
            send_all(large, [0.0] * len(large))
            is_over.set()

        at_once([ask, load])
    # Who asks again when the answer has come asks seldom while it takes long.
    return sum(wait**2 for wait in waits) / sum(waits), max(waits)


def iteration_seconds(hosts: Hosts, pattern: str, compute: np.ndarray) -> float:
    """Mean iteration of workers that gossip, whose computation [rounds, workers] is sleep."""
    graph, tau, num_slots, is_ahead = PATTERNS[pattern]
    num_rounds, num_workers = compute.shape
    topology = build_topology(graph, num_workers)
    workers, rounds = range(num_workers), range(num_rounds)
    sent: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
    for k in rounds:
        for worker in workers:
            for to in topology.out_neighbours(worker, k):
                sent[worker, to].append(k)
    connections = {pair: hosts.connect(*pair) for pair in sent}
    news, arrived, own_round = threading.Condition(), set(), [-1] * num_workers
    ready = {(pair, k): threading.Event() for pair, numbers in sent.items() for k in numbers}
    ends = np.zeros(compute.shape)

    def send(pair: tuple[int, int]) -> None:
        for k in sent[pair]:
            ready[pair, k].wait()
            connections[pair][0].sendall(bytes(MESSAGE_BYTES))

    def take(pair: tuple[int, int]) -> None:
        for k in sent[pair]:
            receive(connections[pair][1], MESSAGE_BYTES)
            with news:
                arrived.add((pair, k))
                news.notify_all()

    def has_all(worker: int, k: int) -> bool:
        return k < 0 or all(((sender, worker), k) in arrived for sender in topology.in_neighbours(worker, k))

    def push(worker: int, k: int) -> None:
        """Once the slots are free, the messages before having been applied."""
        receivers, before = topology.out_neighbours(worker, k), k - num_slots
        with news:
            news.wait_for(lambda: all(own_round[to] >= before and has_all(to, before) for to in receivers))
        for to in receivers:
            ready[(worker, to), k].set()

    def work(worker: int) -> None:
        if is_ahead:
            push(worker, 0)
        for k in rounds:
            time.sleep(compute[k, worker])
            with news:
                own_round[worker] = k
                news.notify_all()
            if not is_ahead:
                push(worker, k)
            with news:
                news.wait_for(lambda k=k: has_all(worker, k - tau))
            if is_ahead and k + 1 < num_rounds:
                push(worker, k + 1)
            ends[k, worker] = time.perf_counter()

    at_once(
        [partial(work, worker) for worker in workers]
        + [partial(action, pair) for pair in sent for action in (send, take)]
    )
    return mean_iteration(ends)


def mean_iteration(ends: np.ndarray) -> float:
    """From the ends of steps [rounds, workers], without the first two."""
    return float((ends[-1] - ends[1]).mean() / (len(ends) - 2))


def rows(hosts: Hosts) -> Iterator[tuple[str, str, str]]:
    """(what, expected, measured), in ms of the emulated network."""
    scale = 1e3 / PIECE.stretch
    model = load_cluster_model(FOLDER / "8_hosts_1_gbit.yaml")
    for number in range(1, 4):
        to_one, from_one = [(1 + i, 0) for i in range(number)], [(0, 1 + i) for i in range(number)]
        for what, flows in ((f"{number} to its receiver", to_one), (f"{number} from its receiver", from_one)):
            mean, most = small_waits(hosts, flows, (7, 0))
            yield (
                f"small message and its answer, beside large ones: {what}",
                f"{2 * scale * model.latency_seconds:.1f}",
                f"{scale * mean:.0f}, up to {scale * most:.0f}",
            )
    alone = MESSAGE_BYTES * 8 / model.link_bits_per_second
    for delay in (0.0, 0.02, 0.1):
        pair = [hosts.connect(1, 2), hosts.connect(0, 1)]
        taken = [send_all(pair, [0.0, delay])[1] for _ in range(NUM_REPETITIONS)]
        yield (
            f"large message whose receiver has been sending for {scale * delay:.0f} ms",
            f"{scale * alone:.0f}",
            f"{scale * statistics.mean(taken):.0f} ({scale * min(taken):.0f} … {scale * max(taken):.0f})",
        )
    for pattern, (graph, tau, _, is_ahead) in PATTERNS.items():
        simulated, measured = [], []
        for seed in range(3):
            random = np.random.default_rng(seed)
            shape = NUM_ROUNDS, PIECE.num_hosts
            compute = (
                PIECE.stretch * PIECE.compute_seconds * random.lognormal(-(JITTER**2) / 2, JITTER, shape)
            )
            topology = build_topology(graph, PIECE.num_hosts)
            line = gossip(model, MESSAGE_BYTES, compute, topology, tau, is_ahead=is_ahead)
            simulated.append(mean_iteration(line.end_seconds))
            measured.append(iteration_seconds(hosts, pattern, compute))
        yield (
            f"iteration of workers that send as {pattern} does",
            f"{scale * statistics.mean(simulated):.0f}",
            f"{scale * statistics.mean(measured):.0f} ({scale * min(measured):.0f} … {scale * max(measured):.0f})",
        )


def main() -> None:
    """Measures, and writes the table."""
    lines = ["| 1 MiB messages, 100 Mbit/s, 8 hosts | expected, ms | measured, ms |", "|---|---|---|"]
    with measure.cluster(NAME, PIECE):
        for row in rows(Hosts(NAME)):
            lines.append(f"| {' | '.join(row)} |")
            print(lines[-1], flush=True)
    (FOLDER / "bare_tcp.md").write_text("\n".join(lines) + "\n")
    insert_table(FOLDER / "README.md", FOLDER / "bare_tcp.md")


if __name__ == "__main__":
    main()
