"""Runs patterns of dependent messages, such as a ring all-reduce, on the simulated network.

The arrival times validate the simulator's closed-form time of an all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from pushreduce.communication.simulated.cluster.network import Network
from pushreduce.communication.simulated.cluster.queues import EventQueue


@dataclass(frozen=True)
class Message:
    """A message between two hosts. It is sent once all messages that it depends on have arrived."""

    source: int
    target: int
    num_bytes: float
    waits_for: tuple[int, ...] = ()
    """The indices of the messages that it depends on. If there are none, it is sent at time 0."""


def ring_allreduce(host_of_rank: Sequence[int], num_bytes: float) -> list[Message]:
    """Returns the 2 (n - 1) steps of a ring all-reduce, in each of which every rank sends 1/n of the buffer to the
    next.

    A rank sends as soon as it has the data. In the first half, it adds the received part to its own and forwards the
    sum. In the second half, it forwards the finished sums.

    Args:
        host_of_rank: the host of each rank, in ring order.
        num_bytes: the size of each rank's buffer.
    """
    size = len(host_of_rank)
    messages = []
    for step in range(2 * (size - 1)):
        for rank in range(size):
            # A rank waits for its predecessor's message and for its own previous one.
            steps_before = ((rank - 1) % size, rank) if step else ()
            messages.append(
                Message(
                    source=host_of_rank[rank],
                    target=host_of_rank[(rank + 1) % size],
                    num_bytes=num_bytes / size,
                    waits_for=tuple((step - 1) * size + before for before in steps_before),
                )
            )
    return messages


def arrival_seconds(
    messages: Sequence[Message], num_hosts: int, *, bits_per_second: float, latency_seconds: float
) -> list[float]:
    """Returns the arrival time of each message on a network that carries no other traffic."""
    queue = EventQueue()
    network = Network(
        num_hosts,
        bits_per_second=bits_per_second,
        latency_seconds=latency_seconds,
        now=queue.now,
        at=queue.at,
    )
    arrivals = [0.0] * len(messages)
    num_missing = [len(message.waits_for) for message in messages]
    waiting: list[list[int]] = [[] for _ in messages]
    for index, message in enumerate(messages):
        for before in message.waits_for:
            waiting[before].append(index)

    def start(index: int) -> None:
        message = messages[index]
        network.transfer(message.source, message.target, message.num_bytes, partial(arrive, index))

    def schedule(index: int) -> None:
        queue.at(queue.now(), partial(start, index))

    def arrive(index: int) -> None:
        arrivals[index] = queue.now()
        for later in waiting[index]:
            num_missing[later] -= 1
            if not num_missing[later]:
                schedule(later)

    for index, message in enumerate(messages):
        if not message.waits_for:
            schedule(index)
    queue.run()
    return arrivals
