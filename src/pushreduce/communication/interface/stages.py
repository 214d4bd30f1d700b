"""Averages that are written as a generator of stages, in each of which some ranks send tensors to each other.

The generator does the arithmetic, and a backend only moves the tensors. See `Communicator.run_stages_async`.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import torch

from pushreduce.communication.interface.staging import synchronise_stream


class Stage(NamedTuple):
    """One rank's part of an exchange. The generator continues once the tensors have left and arrived."""

    label: str
    """Tells the stages of one average apart."""
    members: tuple[int, ...]
    """The ranks that yield this stage."""
    sends: Mapping[int, torch.Tensor]
    """A contiguous tensor for some of the other members, by rank."""
    receives: Mapping[int, torch.Tensor]
    """The memory for what some of the other members send, which must have exactly that size."""
    is_within_host: bool = False
    """Whether the members are the ranks of one host, which use their own link."""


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


def run_alone(stages: Stages, device: torch.device) -> None:
    """Runs the stages of a rank without others, which has nothing to send, and waits for their end."""
    while next_stage(stages, device) is not None:
        pass
    synchronise_stream(device)


class Hosts:
    """One rank's place among the hosts. If there is only one, each of its ranks counts as a host.

    A vector is divided into as many shares as the smallest host has ranks. On each host, the rank with a share's number
    owns that share, and averages it with its peers, which own it on the other hosts.

    Args:
        machines: a value for each rank that is equal for the ranks of one host.
    """

    def __init__(self, machines: Sequence[Hashable], rank: int) -> None:
        self.machines = machines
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

    def others(self, ranks: Sequence[int]) -> list[int]:
        """Returns some ranks without this one."""
        return [rank for rank in ranks if rank != self.rank]

    def within(
        self, label: str, sends: Mapping[int, torch.Tensor], receives: Mapping[int, torch.Tensor]
    ) -> Stage:
        """Returns a stage among the ranks of this host."""
        return Stage(label, self.local, sends, receives, is_within_host=True)

    def all_gather(self, label: str, by_host: Sequence[torch.Tensor]) -> Stage:
        """Returns the stage in which this rank sends its host's tensor to its peers, and receives theirs."""
        receives = dict(zip(self.peers, by_host, strict=True))
        own = receives.pop(self.rank)
        return Stage(label, self.peers, dict.fromkeys(receives, own), receives)
