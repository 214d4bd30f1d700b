"""All-reduce SGD for a model that each host has sharded over `host_mesh()`.

Each rank averages its shard's gradient with the same shard on the other hosts during the backward pass, as under hybrid
sharding. The hosts' weights therefore stay equal, and the algorithm of their leaders only counts.
"""

from __future__ import annotations

import itertools
from functools import partial

import torch
from torch import nn

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.part_averaging import averaging_among
from pushreduce.engine.collectives.coordinator import coordinator_of
from pushreduce.engine.sharding.shards import roots_of
from pushreduce.integrations.ddp import sharded_models
from pushreduce.integrations.ddp.bucket_averager import HookLink
from pushreduce.integrations.ddp.shard_averager import ShardAverager, Sharding

_numbers = itertools.count()


class CountingSteps(Algorithm):
    """The leaders' algorithm. The samples and the stop requests that it is given are those of all hosts."""

    replicas_are_identical = True

    def _step(self, num_samples: int) -> None:
        self._local_update()
        self._num_steps += 1
        self.progress.agreed_samples += num_samples
        self._skip_step()

    def _skip_step(self) -> None:
        self.progress.stop_requested |= self._stop_wanted

    def _finish(self) -> Waits[None]:
        yield from ()


class _Link(HookLink):
    """Reaches a shard's peers, and raises an error if one makes another call instead of a backward pass."""

    def __init__(self, ranks: Communicator, peers: list[int]) -> None:
        super().__init__(None, averaging_among(ranks, peers), ranks, f"shards.{next(_numbers)}")
        self._coordinator = coordinator_of(ranks)

    def count_round(self) -> None:
        self._coordinator.count_round()

    def wait(self, handle: Handle) -> torch.Tensor:
        self._coordinator.wait_in_round(handle.done)
        return handle.wait()


def average_shards(model: nn.Module, ranks: Communicator, settings: AllReduceSettings) -> None:
    """Makes the model's backward passes average its gradients over the hosts. It is collective.

    Raises:
        UsageError: On all ranks, if the hosts differ in their numbers of ranks.
    """
    places = ranks.allgather((ranks.local_rank, ranks.local_size))
    if len({size for _, size in places}) > 1:
        raise UsageError(
            "the hosts have different numbers of ranks, so their shards cannot be averaged: start equally many on "
            "each, or choose the algorithm streaming, which takes local steps"
        )
    peers = [rank for rank, (place, _) in enumerate(places) if place == ranks.local_rank]
    for root in roots_of(model) if len(peers) > 1 else ():
        sharded_models.average_one(root, partial(_new_averager, _Link(ranks, peers), settings))


def stop_averaging(model: nn.Module) -> None:
    for root in roots_of(model):
        sharded_models.average_one(root, lambda _: None)


def _new_averager(link: HookLink, settings: AllReduceSettings, sharding: Sharding) -> ShardAverager:
    if sharding.obstacle:
        raise UsageError(
            f"the shards cannot be averaged, because {sharding.obstacle}: choose the algorithm streaming"
        )
    return ShardAverager(
        link, settings.chosen_compression, sharding, has_residuals=not settings.without_residual
    )
