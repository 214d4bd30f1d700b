"""A vector as long as the weights, in nearly equal shards, each in the memory of a rank and changed by all.

Owns where the shards lie. What a rank changes, and when, is the page's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change

ChangeShard = Callable[[torch.Tensor, slice], bool]
"""(shard, its place among all elements) -> whether it has been changed; see `locked_vectors.Function`."""


class ShardedVector:
    """See above. Opening is collective.

    Args:
        communicator: this rank's.
        initial: the vector at the beginning, one-dimensional, equal on all ranks.
        num_servers: the first so many ranks hold a shard each; all, where there are fewer.
    """

    def __init__(self, communicator: Communicator, initial: torch.Tensor, num_servers: int) -> None:
        num_servers = min(num_servers, communicator.size)
        ends = [initial.numel() * number // num_servers for number in range(num_servers + 1)]
        self._places = [slice(*each) for each in pairwise(ends)]
        rank = communicator.rank
        own = initial[self._places[rank]] if rank < num_servers else initial[:0]
        self._communicator = communicator
        self._vectors = communicator.open_vectors(own)
        # Ranks begin at different shards, so that they do not queue up at one after the other.
        order = [(rank + offset) % num_servers for offset in range(num_servers)]
        self._owners = [owner for owner in order if self._vectors.num_elements[owner]]
        self._changes: dict[int, Change] = {}  # of the last `change`, by owner
        self._happened: list[int] = []  # owners, in the order of those changes

    def change(self, function: ChangeShard) -> list[Change]:
        """Begins to change every shard, each by itself."""
        happened: list[int] = []

        def of(owner: int) -> Callable[[torch.Tensor], bool]:
            def change_shard(shard: torch.Tensor) -> bool:
                happened.append(owner)
                return function(shard, self._places[owner])

            return change_shard

        self._changes = {owner: self._vectors.change(owner, of(owner)) for owner in self._owners}
        self._happened = happened
        return list(self._changes.values())

    def what_changed(self) -> Iterator[dict[str, int]]:
        """For a trace: the elements `first` to `end` - 1 that the last `change`, which is done, has changed at a time,
        and the `number` of each among all ranks' changes of them; in the order in which they happened to this rank."""
        for owner in self._happened:
            place = self._places[owner]
            yield {"first": place.start, "end": place.stop, "number": self._changes[owner].number}

    def read(self, into: torch.Tensor) -> list[Change]:
        """Begins to copy the vector `into` a tensor [num_elements] of the processor's memory."""

        def copy(shard: torch.Tensor, place: slice) -> bool:
            into[place] = shard
            return False

        return self.change(copy)

    def set(self, vector: torch.Tensor) -> None:
        """Overwrites all with `vector` [num_elements], equal on all ranks. Collective: nobody changes it before."""
        rank = self._vectors.rank

        def copy(shard: torch.Tensor) -> bool:
            shard.copy_(vector[self._places[rank]])
            return True

        if rank < len(self._places):
            self._communicator.wait_until(self._vectors.change(rank, copy).done)
        self._communicator.barrier()

    def free(self) -> None:
        """Collective; nothing may be under way."""
        self._vectors.free()
