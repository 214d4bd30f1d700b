"""The rehearsal of locked vectors before a run: is any change lost, or seen by halves, where all ranks change at once?

Owns what is changed and what is expected. Like `mailbox_check.py` it needs no torch.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.locked_vectors import Change
from pushreduce.communication.interface.mailbox import WaitUntil
from pushreduce.communication.mpi.rma.mailbox_check import WaitedTooLongError
from pushreduce.communication.mpi.rma.vector_windows import VectorWindows

_NUM_OWNERS = 3
"""Ranks whose vectors a rank changes: so much is sent, whatever the number of ranks."""


def find_problem(vectors: VectorWindows, wait: WaitUntil, allgather: Callable[[Any], list[Any]]) -> str:
    """What is wrong with vectors of zeros: one clause, or "". Collective; the same on all ranks.

    Ranks add to the vectors of their neighbours, all at once; no amount must be lost. Where a change does not end this
    returns only if `wait` is limited.
    """
    rank, size = vectors.rank, len(vectors.num_elements)
    owners = [(rank + distance) % size for distance in range(min(size, _NUM_OWNERS))]
    torn, sums = [], []

    def add(vector: NDArray[Any]) -> bool:
        torn.extend([rank] if vector.min() != vector.max() else [])
        vector += 1 + rank
        return True

    def read(vector: NDArray[Any]) -> bool:
        sums.append(vector.mean(dtype=np.float64).item())
        return False

    def agree(problem: str) -> str:
        return next(filter(None, allgather(problem)), "")

    def carry_out(changes: list[Change]) -> str:
        problem = ""
        try:
            for change in changes:
                wait(change.done, math.inf)
        except WaitedTooLongError as error:
            problem = f"rank {rank}: {error}"
        return agree(problem)  # also where all has gone well: others wait for this rank there

    if problem := carry_out([vectors.change(owner, add) for owner in owners]):
        return problem
    if problem := carry_out([vectors.change(rank, read)]):
        return problem
    expected = sum(1 + (rank - distance) % size for distance in range(len(owners)))
    if torn or sums != [expected]:
        problem = f"what ranks add to a vector of rank {rank} is {sums[0]:g}, not {expected}, or was seen half added"
    return agree(problem)
