"""Averages tensors in host memory with point-to-point messages: a reduce-scatter, and then an all-gather of the means.

gloo sends a message only after the receiver has said that it is ready. Its own all-reduce says so one step at a time,
and on a saturated link each of those notices waits behind the data. Here a rank posts all receives of a chunk in a
stage of its own, while earlier chunks are being sent, so the link stays busy. The sums are in rank order, whatever the
chunks are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from pushreduce.communication.interface.communicator import dtype_of_sum
from pushreduce.communication.runtime.waiting import FOREVER

MAX_RANKS = 16
"""The largest number of ranks that average by direct messages.

With more ranks, a message to each of them costs more than gloo's ring.
"""
SMALL_BYTES = 4096
"""Up to this size, every rank receives and sums the whole tensor, which saves the second stage."""
_PARTS, _MEANS = 0, 1  # the tags of the two stages


class _Transfers:
    """Sends and receives that are waited for together."""

    def __init__(self, works: list[Any]) -> None:
        self._works = works

    def wait(self) -> None:
        for work in self._works:
            work.wait(FOREVER)


Stages = Iterator[Callable[[], _Transfers]]
"""A generator of the stages of one chunk's average.

Each stage is a function that starts transfers, and the generator is resumed once those are complete. All ranks must
start the stages of their chunks in the same order.
"""


def stages(group: Any, source: torch.Tensor, target: torch.Tensor, divisor: int) -> Stages:
    """Yields the stages that average one chunk [num_elements] into `target`, which may be `source` itself.

    Args:
        divisor: the number of ranks whose values the group's sum includes.
    """
    rank, size = group.rank(), group.size()
    values = source.to("cpu", dtype_of_sum(source.dtype))
    result = target if (target.dtype, target.device) == (values.dtype, values.device) else values
    is_small = values.nbytes <= SMALL_BYTES
    parts = [values if is_small else part_of(values, peer, size) for peer in range(size)]
    means = [result if is_small else part_of(result, peer, size) for peer in range(size)]
    received = [parts[rank] if peer == rank else torch.empty_like(parts[rank]) for peer in range(size)]

    peers = [(rank + distance) % size for distance in range(1, size)]

    def start(call: Callable[..., Any], tensors: Sequence[torch.Tensor], tag: int) -> list[Any]:
        return [call([tensors[peer]], peer, tag) for peer in peers if tensors[peer].numel() > 0]

    scattering: list[Any] = []
    gathering: list[Any] = []

    def receive() -> _Transfers:
        scattering.extend(start(group.recv, received, _PARTS))
        # A mean may take the place of the part for its sender, because it cannot arrive before that has been sent.
        gathering.extend([] if is_small else start(group.recv, means, _MEANS))
        return _Transfers([])

    yield receive
    yield lambda: _Transfers(scattering + start(group.send, parts, _PARTS))
    total = torch.add(received[0], received[1], out=received[0 if rank > 0 else 1])
    for part in received[2:]:
        total.add_(part)
    mean = torch.div(total, divisor, out=means[rank])  # Dividing last keeps sums of whole numbers exact.
    if not is_small:
        yield lambda: _Transfers(gathering + start(group.send, [mean] * size, _MEANS))
    if result is not target:
        target.copy_(result)


def part_of(vector: torch.Tensor, rank: int, size: int) -> torch.Tensor:
    """Returns the part of `vector` [num_elements] that `rank` averages. The last parts may be shorter or empty."""
    length = -(-vector.numel() // size)
    return vector[rank * length : (rank + 1) * length]
