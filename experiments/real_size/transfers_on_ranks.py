"""The ranks' side of `transfers.py`: times each way of sending a vector, and reports one row per timing.

transfers_on_ranks.py ROUNDS MEGABYTES,... WAY,... ROUND_TRIP_SECONDS [CONGESTION_CONTROL]
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

import torch
import torch.distributed as dist

from experiments.harness import rank_jobs, timing
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.runtime.connection import connect
from pushreduce.compression.formats import format_named

GLOO_PORT = 29611
WARM_UP_ELEMENTS = 1_000_000
"""A connection needs this much traffic to find the link's rate."""


@contextmanager
def puts(communicator: Communicator, num_bytes: int) -> Iterator[Callable[[], None]]:
    """Yields a function with which every rank puts a message into its neighbour's mailbox and waits for its own."""
    topology, rounds = build_topology("exponential", communicator.size), count()
    mailbox = communicator.open_mailbox(topology, num_payload_bytes=num_bytes, num_slot_rounds=2)

    def put() -> None:
        number = next(rounds)
        to = topology.out_neighbours(communicator.rank, number)
        for receiver in to:
            mailbox.reserve(number, receiver)
        mailbox.outgoing(number, to)
        mailbox.send(number, to, 1.0)
        mailbox.wait(lambda: mailbox.num_rounds_received > number, number, lambda message: None)

    yield put
    communicator.barrier()
    mailbox.free()


def sender(
    communicator: Communicator, way: str, values: torch.Tensor, out: torch.Tensor
) -> Callable[[], object]:
    """Returns a function that averages `values` in one of the ways."""
    if way == "gloo":
        return lambda: dist.all_reduce(values)
    if way == "float32":
        return lambda: communicator.average(values, f"mean.{len(values)}", out=out)
    return lambda: communicator.average_compressed_async(values, way, format_named(way), out=out).wait()


def main() -> None:
    num_rounds, sizes, ways = int(sys.argv[1]), map(float, sys.argv[2].split(",")), sys.argv[3].split(",")
    if len(sys.argv) > 5:  # This changes only the emulated host's network namespace.
        Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text(sys.argv[5])
    communicator = connect()
    rank, size = communicator.rank, communicator.size
    dist.init_process_group("gloo", f"tcp://node0:{GLOO_PORT}", rank=rank, world_size=size)
    noise = torch.randn(1 << 20, generator=torch.Generator().manual_seed(rank))
    for megabytes in sizes:
        values, out = torch.zeros(2, max(1, round(megabytes * 1e6 / 4))).unbind()
        with ExitStack() as stack:
            senders = {}
            for way in ways:
                if way == "put":
                    senders[way] = stack.enter_context(puts(communicator, values.nbytes))
                else:
                    sender(communicator, way, values[:WARM_UP_ELEMENTS], out[:WARM_UP_ELEMENTS])()
                    senders[way] = sender(communicator, way, values, out)
            for number in range(num_rounds):
                for way in timing.in_turn(ways, number):
                    for piece in values.split(len(noise)):
                        piece.copy_(noise[: len(piece)])
                    communicator.barrier()
                    # The hosts share a clock, so that all can start at the same moment, however far apart they are.
                    start = max(communicator.allgather(timing.now())) + 0.02 + 2 * float(sys.argv[4])
                    time.sleep(max(0.0, start - timing.now()))
                    watch = timing.Stopwatch()
                    senders[way]()
                    own = timing.now() - start, watch.read()[1]
                    seconds, cpu_seconds = map(max, zip(*communicator.allgather(own), strict=True))
                    if rank == 0:
                        row = {"megabytes": megabytes, "way": way, "round": number, "seconds": seconds}
                        rank_jobs.report([row | {"cpu_seconds": cpu_seconds}])
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
