"""One vector a rank in memory that any rank may change while no other does, without the owner taking part.

Owns what may be asked of such vectors. How a rank gets hold of another's is the subclass's: `vector_windows.py` (MPI),
`simulated/locked_vectors.py`. A change is a lock, a get, a function, a put and an unlock: what is one number to the
algorithm, a pair's sum or a centre's elements, is never seen half changed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import torch

Function = Callable[["torch.Tensor"], bool]
"""Gets a vector [num_elements of its owner], alone, and returns whether it has changed it (in place); else it has only
read. It runs while the caller goes on, perhaps in another thread: it must not wait, nor touch what the caller touches
before the change is done. It may begin further changes, of these vectors or others."""


class Change(Protocol):
    """A change under way."""

    number: int
    """Once it is done: changes of one vector, those included that only read, happened in the order of their numbers."""

    def done(self) -> bool:
        """Whether the function has run and others see what it did.

        Raises:
            RuntimeError: it never will: the function or the cluster has failed.
        """


class LockedVectors(ABC):
    """Vectors of all ranks of a communicator. Opening and `free()` are collective; all else is a rank's own affair.

    Changes of one vector happen one after the other, in the order in which its owner's host got to know of them. They
    hold no other lock while they wait, so no order of owners can lock ranks up.
    """

    rank: int
    num_elements: Sequence[int]
    """Of every rank's vector, by owner; it may be 0."""

    @abstractmethod
    def change(self, owner: int, function: Function) -> Change:
        """Begins to change the vector of `owner`, which may be this rank, and returns at once.

        A rank may have several under way; of one owner's they happen in order.
        """

    @property
    @abstractmethod
    def num_changed(self) -> int:
        """Changes of this rank's own vector that are over, so that those of lower numbers are; asks nobody.

        It may be told of the last ones only when no rank waits for the vector any more.
        """

    @abstractmethod
    def free(self) -> None:
        """Gives the memory back, once all ranks have come. Collective, idempotent. No change may be under way."""


def failed(rank: int) -> RuntimeError:
    """What `Change.done` raises, from what has made it fail."""
    return RuntimeError(f"a change of the locked vectors of rank {rank} has failed")
