"""The self-test of locked vectors, which checks before a run that concurrent changes are neither lost nor torn.

Like `mailbox_check.py`, it does not need torch.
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
"""The number of vectors that each rank changes. It is fixed so that a rank's traffic does not grow with the job."""


def find_problem(vectors: VectorWindows, wait: WaitUntil, allgather: Callable[[Any], list[Any]]) -> str:
    """Tests vectors of zeros, and returns a clause that describes the problem, or "". All ranks get the same result.

    In this collective call, all ranks add to their neighbours' vectors at the same time, and no addition may be lost.
    If a change never completes, the call returns only if `wait` is limited.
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

    def wait_for(changes: list[Change]) -> str:
        problem = ""
        try:
            for change in changes:
                wait(change.done, math.inf)
        except WaitedTooLongError as error:
            problem = f"rank {rank}: {error}"
        return agree(problem)  # Call it on success too, because the other ranks wait there.

    if problem := wait_for([vectors.change(owner, add) for owner in owners]):
        return problem
    if problem := wait_for([vectors.change(rank, read)]):
        return problem
    expected = sum(1 + (rank - distance) % size for distance in range(len(owners)))
    if torn or sums != [expected]:
        problem = (
            f"concurrent additions to the vector of rank {rank} were lost or torn (their sum is {sums[0]:g}, and "
            f"{expected} was expected)"
        )
    return agree(problem)
