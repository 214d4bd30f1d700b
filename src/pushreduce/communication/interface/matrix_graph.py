"""The graph of a plug-in that gives the mixing matrix of each round itself."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.topology import Topology

_NUM_FIRST_ROUNDS = 4
_ROUNDING = 1e-6


class MatrixGraph(Topology):
    """The graph whose edges are a matrix's non-zero entries. Entry [i, j] is the weight of j's values on rank i.

    Args:
        matrix_of: Returns the matrix of a round. It is not called by the constructor.
        is_doubly_stochastic: Whether to refuse a matrix whose rows and columns do not sum to 1.
    """

    def __init__(self, size: int, matrix_of: Callable[[int], Any], *, is_doubly_stochastic: bool) -> None:
        self.size = size
        self.is_doubly_stochastic = is_doubly_stochastic
        self._matrix_of = matrix_of
        self._cached_matrix = lru_cache(_NUM_FIRST_ROUNDS)(self._checked_matrix)

    @cached_property
    def max_in_degree(self) -> int:  # type: ignore[override]
        """The largest number of in-neighbours in the first rounds. Later ones may have more."""
        return max(
            len(self.in_neighbours(rank, number))
            for number in range(_NUM_FIRST_ROUNDS)
            for rank in range(self.size)
        )

    def digest(self) -> str:
        """Returns a checksum of the first matrices, or raises UsageError if they are invalid or drawn at random."""
        matrices = [self._cached_matrix(number) for number in range(_NUM_FIRST_ROUNDS)]
        if any((self._checked_matrix(number) != first).any() for number, first in enumerate(matrices)):
            raise UsageError(
                "mixing_matrix has returned two matrices for one number: draw them from a generator that is seeded "
                "with that number, such as numpy.random.default_rng([self.seed, number])"
            )
        return hashlib.sha256(np.stack(matrices).astype(np.float32).tobytes()).hexdigest()

    def mixing_matrix(self, round_number: int) -> NDArray[np.float64]:
        return self._cached_matrix(round_number)

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return _others(self._cached_matrix(round_number)[:, rank], rank)

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return _others(self._cached_matrix(round_number)[rank], rank)

    def weight(self, sender: int, receiver: int, round_number: int) -> float:
        return float(self._cached_matrix(round_number)[receiver, sender])

    def _checked_matrix(self, number: int) -> NDArray[np.float64]:
        matrix = np.asarray(self._matrix_of(number)).astype(np.float64)
        if matrix.shape != (self.size, self.size) or not np.isfinite(matrix).all():
            raise UsageError(
                f"mixing_matrix({number}) has returned no finite matrix of {self.size} by {self.size} weights: return "
                "one row and one column for each worker"
            )
        sums = np.concatenate([matrix.sum(axis=0), matrix.sum(axis=1)])
        if self.is_doubly_stochastic and np.abs(sums - 1).max() > _ROUNDING:
            raise UsageError(
                f"a row or a column of mixing_matrix({number}) does not sum to 1: balance the weights, or set "
                "needs_doubly_stochastic = False if the algorithm corrects for that"
            )
        return matrix


def _others(weights: NDArray[np.float64], rank: int) -> tuple[int, ...]:
    return tuple(other for other in np.flatnonzero(weights).tolist() if other != rank)
