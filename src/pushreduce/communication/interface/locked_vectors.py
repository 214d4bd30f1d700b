"""One vector per rank, which any rank can update under an exclusive lock without the owner taking part.

This module defines the interface, which `mpi/rma/vector_windows.py` and `simulated/locked_vectors.py` implement.
`change` locks the vector, gets it, applies a function, puts it back and unlocks it. No rank can therefore see a partly
updated vector, such as the average of a pair of workers or the elements of a centre variable.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import torch

Function = Callable[["torch.Tensor"], bool]
"""Receives exclusive access to a vector and returns whether it has modified that vector in place.

It runs concurrently with the caller, possibly in another thread. It must not block, and must not touch data that the
caller uses before the change is done. It may start further changes, of these vectors or of others.
"""


class Change(Protocol):
    """An update of a vector that is in flight."""

    number: int
    """The position among all changes of this vector, including read-only ones. It is valid once the change is done."""

    def done(self) -> bool:
        """Returns whether the function has run and its result is visible to other ranks.

        Raises:
            RuntimeError: if the change will never complete, because the function or the cluster has failed.
        """


class LockedVectors(ABC):
    """The vectors of all ranks of a communicator. Only opening them and `free()` are collective.

    The changes of one vector run one at a time, in the order in which the requests reach the owner's host. A change
    holds no other lock while it waits, so ranks cannot deadlock, whatever the order in which they access the owners.
    """

    rank: int
    num_elements: Sequence[int]
    """The length of each rank's vector, which may be 0."""
    count_bytes: Callable[[int], None] | None = None
    """Is told the bytes that this rank's changes move between ranks."""

    @abstractmethod
    def change(self, owner: int, function: Function) -> Change:
        """Starts a change of the vector of `owner`, which may be this rank, and returns immediately.

        A rank may have several changes in flight. Those with the same owner run in the order of the calls.
        """

    @abstractmethod
    def peek(self) -> torch.Tensor:
        """Returns this rank's vector without a lock, so a change may show in only some elements. Do not keep it."""

    @property
    @abstractmethod
    def num_changed(self) -> int:
        """The number of completed changes of this rank's vector. All changes with a lower `number` are done.

        Reading it needs no communication. It may lag behind for as long as other ranks are queued for the vector.
        """

    @abstractmethod
    def free(self) -> None:
        """Waits for all ranks and frees the memory. It is collective and idempotent. No change may be in flight."""

    def _count_change(self, owner: int, num_bytes: int, has_changed: bool) -> None:
        """Counts the get and any put. The get counts for this rank, because the owner does not learn of it."""
        if owner != self.rank and self.count_bytes is not None:
            self.count_bytes(2 * num_bytes if has_changed else num_bytes)


def failed(rank: int) -> RuntimeError:
    """Returns the error that `Change.done` raises from the original failure."""
    return RuntimeError(f"an update of a locked vector has failed on rank {rank}")
