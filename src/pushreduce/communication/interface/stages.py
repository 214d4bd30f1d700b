"""Averages that are written as a generator of stages, in each of which some ranks send tensors to each other.

The generator does the arithmetic, and a backend only moves the tensors. See `Communicator.run_stages_async`.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import torch


class Stage(NamedTuple):
    """One rank's part of an exchange. The generator continues once the tensors have left and arrived."""

    label: str
    """Tells the stages of one average apart."""
    members: tuple[int, ...]
    """The ranks that yield this stage. They are on one host, or each is on another."""
    sends: Mapping[int, torch.Tensor]
    """A contiguous tensor for some of the other members, by rank."""
    receives: Mapping[int, torch.Tensor]
    """The memory for what some of the other members send, which must have exactly that size."""


type Stages = Iterator[Stage]
type WhenDone = Callable[[BaseException | None], None]
"""A function that gets the error of an average, or None."""


@runtime_checkable
class Notifying(Protocol):
    """A handle whose average completes without being waited for."""

    def when_done(self, callback: WhenDone) -> None:
        """Calls `callback` once, on any thread. Work on the stream that is current then may read the result."""


def next_stage(stages: Stages, device: torch.device) -> Stage | None:
    """Runs the arithmetic up to the next stage, and returns that without its empty tensors, or None at the end."""
    # This mode may also write to tensors that the caller has made in it.
    with torch.inference_mode(), torch.autocast(device.type, enabled=False):
        if (stage := next(stages, None)) is None:
            return None
    return stage._replace(
        sends={rank: tensor for rank, tensor in stage.sends.items() if tensor.numel()},
        receives={rank: tensor for rank, tensor in stage.receives.items() if tensor.numel()},
    )


class Hosts:
    """One rank's place among the hosts. If there is only one, each of its ranks counts as a host.

    A vector is divided into as many shares as the smallest host has ranks. On each host, the rank with a share's number
    owns that share, and averages it with its peers, which own it on the other hosts.

    Args:
        machines: a value for each rank that is equal for the ranks of one host.
    """

    def __init__(self, machines: Sequence[Hashable], rank: int) -> None:
        if len(set(machines)) == 1:
            machines = range(len(machines))
        by_host: dict[Hashable, list[int]] = {}
        for other, machine in enumerate(machines):
            by_host.setdefault(machine, []).append(other)
        self.rank = rank
        self.num_ranks = len(machines)
        self.count = len(by_host)
        self.index = list(by_host).index(machines[rank])
        self.local = tuple(by_host[machines[rank]])
        """The ranks of this host."""
        self.num_shares = min(map(len, by_host.values()))
        place = self.local.index(rank)
        self.share = place if place < self.num_shares else None
        """The number of the share that this rank owns, if it owns any."""
        self.peers = () if self.share is None else tuple(ranks[place] for ranks in by_host.values())
        """The owner of that share on each host, including this rank."""

    def is_within_host(self, stage: Stage) -> bool:
        return stage.members == self.local
