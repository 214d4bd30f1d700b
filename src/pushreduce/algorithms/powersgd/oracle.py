"""PowerSGD from the global view: one model and the workers' mean gradient, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Events, one list a rank in that rank's order:

    {"event": "round", "round": k, "num_samples": b, "learning_rate": eta}      b = 0: contributes nothing

The first one's have "matrices": [[i, a, m, n], ...], of parameter i, whose gradient is a matrix [m, n] in the elements
from a on. What is in none is averaged in full.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np

from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector, orthonormal, reject
from pushreduce.algorithms.powersgd.settings import PowerSGDSettings


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: PowerSGDSettings,
    *,
    seed: int,
) -> Vector:
    """PowerSGD along a trace, as all workers take it: x <- rule(x, what is applied of sum_i b_i g_i / sum_i b_i).

    Args:
        x0, events, gradient, rule: see `global_view.py`.
        seed: of the first Q: that of parameter i is `default_rng([seed, i])`'s.

    Returns:
        The workers' parameters at the end, float64 [n, d]; all rows are equal.

    Raises:
        ValueError: the trace breaks a rule; names rank and event. All ranks take the same rounds, counted from 0, at
            the same learning rate, and in each somebody has samples.
    """
    x, rule = x0.astype(np.float64), copy.deepcopy(rule)
    first = events[0][0]["matrices"] if events[0] else []
    matrices = [_Matrix(each, settings, seed, len(events)) for each in first]
    num_steps = [0] * len(events)
    for k in range(max(map(len, events))):
        gradients, samples = np.zeros((len(events), len(x))), np.zeros(len(events))
        for rank, trace in enumerate(events):
            if k == len(trace):
                reject(rank, trace[-1] if trace else {}, f"the trace ends; others go on to round {k}")
            match trace[k]:
                case {"event": "round", "round": number, "num_samples": b, "learning_rate": rate}:
                    if number != k:
                        reject(rank, trace[k], f"this is the rank's round {k}")
                    if not np.isclose(rate, events[0][k]["learning_rate"], rtol=1e-12, atol=0.0):
                        reject(rank, trace[k], "rank 0 updates at another learning rate")
                    if b > 0:
                        gradients[rank], samples[rank] = gradient(rank, num_steps[rank], x.copy()), b
                        num_steps[rank] += 1
                case _:
                    reject(rank, trace[k], "this is no event of PowerSGD")
        if not samples.any():
            reject(0, events[0][k], "nobody has samples")
        mean = samples @ gradients / samples.sum()
        for matrix in matrices:
            mean[matrix.own] = matrix.apply(gradients[:, matrix.own], samples)
        x = rule.update(x, mean, events[0][k]["learning_rate"])
    return np.tile(x, (len(events), 1))


class _Matrix:
    """What is applied of one matrix, and what is left.

    Args:
        place: index of the parameter, first element, rows and columns.
    """

    def __init__(self, place: Sequence[int], settings: PowerSGDSettings, seed: int, num_workers: int) -> None:
        index, first, rows, columns = place
        self.own = slice(first, first + rows * columns)
        self._shape, self._is_late = (rows, columns), settings.gradient_rest == "late"
        self._first_right = np.random.default_rng([seed, index]).standard_normal(
            (columns, settings.matrix_rank)
        )
        self._right = self._first_right
        self._late: Vector = np.zeros(self._shape)
        self._kept: Vector = np.zeros((num_workers, *self._shape))

    def apply(self, gradients: Vector, samples: Vector) -> Vector:
        """Of the workers' gradients [n, rows x columns] in a round, by the samples of each [n]."""
        matrices = gradients.reshape(-1, *self._shape) + self._kept
        mean = np.tensordot(samples / samples.sum(), matrices, axes=1)
        begin = np.where(self._right.any(axis=0), self._right, self._first_right)
        basis = orthonormal(mean @ begin)
        self._right = mean.T @ basis
        now = basis @ self._right.T
        if self._is_late:
            late, self._late = self._late, mean - now
            return (now + late).ravel()
        left_over = matrices - basis @ (basis.T @ matrices)
        self._kept = np.where(samples[:, None, None] > 0, left_over, self._kept)
        return now.ravel()
