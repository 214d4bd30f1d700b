"""All-reduce SGD for a model that each host has sharded over `host_mesh()`.

Each rank averages its shard's gradient with the same shard on the other hosts during the backward pass, as under hybrid
sharding. The hosts' weights therefore stay equal, and the algorithm of their leaders only counts.
"""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Sequence

import torch
from torch import nn

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.hook_link import HookLink
from pushreduce.algorithms.worker.sharding import sharded_models
from pushreduce.algorithms.worker.sharding.shard_averager import ShardAverager
from pushreduce.algorithms.worker.sharding.sharded_models import Sharding
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.part_averaging import averaging_among
from pushreduce.compression.link_probe import gather_async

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

    def compare_buckets(self, buckets: Sequence[Sequence[int]]) -> None:
        own = divmod(zlib.crc32(repr(buckets).encode()), 1 << 16)
        checksums = self.wait(gather_async(self.control, own, f"{self.name}.buckets")).round()
        if (checksums != checksums[0]).any():
            raise UsageError(
                "the hosts' backward passes have reached different parameters, so their shards cannot be averaged: "
                "use the same on all, call set_reduce_scatter_unused_params(True), or choose the algorithm streaming"
            )


def average_shards(model: nn.Module, ranks: Communicator, settings: AllReduceSettings | None) -> None:
    """Makes the model's backward passes average its gradients over the hosts. It is collective.

    The first pass raises UsageError on all ranks if the hosts differ in their numbers of ranks. Until then, a loaded
    state may still choose another algorithm.
    """
    given = settings or AllReduceSettings()
    places = ranks.allgather((ranks.local_rank, ranks.local_size))

    def new_averager(sharding: Sharding) -> ShardAverager:
        refuse_unequal_hosts([size for _, size in places])
        link = _Link(ranks, [rank for rank, (place, _) in enumerate(places) if place == ranks.local_rank])
        return ShardAverager(
            link, given.chosen_compression, sharding, has_residuals=not given.without_residual
        )

    if ranks.local_size < ranks.size:
        sharded_models.average_one(model, new_averager)


def stop_averaging(model: nn.Module) -> None:
    sharded_models.average_one(model, lambda _: None)


def refuse_unequal_hosts(sizes: Sequence[int]) -> None:
    """Raises UsageError unless the hosts have equally many ranks."""
    if len(set(sizes)) > 1:
        raise UsageError(
            "the hosts have different numbers of ranks, so their shards cannot be averaged: start equally many on "
            "each, or choose the algorithm streaming, which takes local steps"
        )
