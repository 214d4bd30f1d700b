"""A vector as long as the weights, split into nearly equal shards. Each shard lives on one rank, and any rank can
change it.

This module places the shards. The algorithm decides what to change and when.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change

ChangeShard = Callable[[torch.Tensor, slice], bool]
"""Takes a shard and its slice of the whole vector, and returns whether it changed it. See `locked_vectors.Function`."""


class ShardedVector:
    """A vector that is sharded over the first ranks. The constructor is collective.

    Args:
        communicator: this rank's communicator.
        initial: the initial one-dimensional vector, which must be equal on all ranks.
        num_servers: the number of ranks that hold a shard. It is capped at the number of ranks.
    """

    def __init__(self, communicator: Communicator, initial: torch.Tensor, num_servers: int) -> None:
        num_servers = min(num_servers, communicator.size)
        ends = [initial.numel() * number // num_servers for number in range(num_servers + 1)]
        self._places = [slice(*bounds) for bounds in pairwise(ends)]
        rank = communicator.rank
        own = initial[self._places[rank]] if rank < num_servers else initial[:0]
        self._communicator = communicator
        self._vectors = communicator.open_vectors(own)
        # Ranks start at different shards, so that they do not all queue at the same one.
        order = [(rank + offset) % num_servers for offset in range(num_servers)]
        self._owners = [owner for owner in order if self._vectors.num_elements[owner]]
        self._changes: dict[int, Change] = {}  # The changes of the last `change` call, by owner.
        self._happened: list[int] = []  # Their owners, in the order in which the changes happened.

    def change(self, function: ChangeShard) -> list[Change]:
        """Starts applying `function` to every shard, each under its own lock."""
        happened: list[int] = []

        def function_for(owner: int) -> Callable[[torch.Tensor], bool]:
            def change_shard(shard: torch.Tensor) -> bool:
                happened.append(owner)
                return function(shard, self._places[owner])

            return change_shard

        self._changes = {owner: self._vectors.change(owner, function_for(owner)) for owner in self._owners}
        self._happened = happened
        return list(self._changes.values())

    def trace_entries(self) -> Iterator[dict[str, int]]:
        """Yields trace entries for the last `change` call, which must have completed, in the order of their execution.

        Each entry covers the elements `first` to `end` - 1. Its `number` is its position among all ranks' changes of
        that shard.
        """
        for owner in self._happened:
            place = self._places[owner]
            yield {"first": place.start, "end": place.stop, "number": self._changes[owner].number}

    def read(self, into: torch.Tensor) -> list[Change]:
        """Starts copying the vector into a CPU tensor [num_elements]."""

        def copy(shard: torch.Tensor, place: slice) -> bool:
            into[place] = shard
            return False

        return self.change(copy)

    def peek(self, into: torch.Tensor) -> None:
        """Copies this rank's shard, if it has one, to its place in a CPU tensor [num_elements]. It takes no lock."""
        if (rank := self._vectors.rank) < len(self._places):
            into[self._places[rank]] = self._vectors.peek()

    def set(self, vector: torch.Tensor) -> None:
        """Overwrites the vector with `vector` [num_elements], which must be equal on all ranks. It is collective."""
        rank = self._vectors.rank

        def copy(shard: torch.Tensor) -> bool:
            shard.copy_(vector[self._places[rank]])
            return True

        if rank < len(self._places):
            self._communicator.wait_until(self._vectors.change(rank, copy).done)
        self._communicator.barrier()

    def free(self) -> None:
        """Frees the shards. It is collective, and no change may be in flight."""
        self._vectors.free()
