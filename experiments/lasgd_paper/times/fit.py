"""Fits the cluster's parameters (`cluster.py`) to the paper's SGD-AR rows, for each choice.

It searches for the best parameters, and then for all that are nearly as good.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.optimize import differential_evolution

from experiments.lasgd_paper.times.cluster import (
    BOUNDS,
    Choice,
    Parameters,
    in_vector,
    iteration_seconds,
    of_vector,
)
from experiments.lasgd_paper.times.paper import Interval, Row

MARGIN = 0.01
"""Parameters are accepted if their misfit is at most this much above the best misfit."""
_NUM_GENERATIONS = 30
_NUM_PROPOSALS = 400
_NUM_SELECTED = 30
_SEED = 1


@dataclass(frozen=True)
class Fit:
    """The fit for one choice."""

    choice: Choice
    best: Parameters
    best_misfit: float
    accepted: list[Parameters]
    """A spread-out selection that starts with the best parameters and includes the extremes of each parameter."""


def distance(seconds: float, paper: Interval) -> float:
    """Returns the relative distance from a time to the paper's rounding interval. A negative value means faster."""
    beyond = max(0.0, seconds - paper[1]) - max(0.0, paper[0] - seconds)
    return beyond / ((paper[0] + paper[1]) / 2)


def misfit(rows: Sequence[Row], choice: Choice, parameters: Parameters) -> float:
    """Returns the largest distance of any row, which is 0 if all rows are within their rounding."""
    return max(
        abs(distance(iteration_seconds(row, choice, parameters), row.iteration_seconds)) for row in rows
    )


def best_fit(rows: Sequence[Row], choice: Choice) -> tuple[Parameters, float]:
    """Returns the parameters with the smallest misfit, and that misfit."""
    result = differential_evolution(
        lambda vector: misfit(rows, choice, of_vector(vector)),
        [(0.0, 1.0)] * len(BOUNDS),
        popsize=8,
        maxiter=_NUM_GENERATIONS,
        rng=_SEED,
        polish=False,
    )
    return of_vector(result.x), float(result.fun)


def fit(rows: Sequence[Row], choice: Choice) -> Fit:
    """Returns the best parameters and a selection of the accepted ones."""
    best, best_misfit = best_fit(rows, choice)
    points = _explore(rows, choice, best, best_misfit + MARGIN)
    return Fit(choice, best, best_misfit, [of_vector(vector) for vector in _far_apart(points, _NUM_SELECTED)])


def _explore(rows: Sequence[Row], choice: Choice, start: Parameters, limit: float) -> np.ndarray:
    """Returns accepted parameter vectors [n, 3] from a random walk whose steps adapt to the region found so far."""
    random = np.random.default_rng(_SEED)
    points = [np.array(in_vector(start))]
    scale = np.full(len(BOUNDS), 0.02)
    for _ in range(_NUM_PROPOSALS):
        origin = points[random.integers(len(points))]
        if len(points) > 2 * len(BOUNDS):
            # Step along the difference of two accepted points, because the accepted region is thin and oblique.
            one, other = random.choice(len(points), 2, replace=False)
            step = random.uniform(-1.5, 1.5) * (points[one] - points[other])
            step += 0.003 * random.standard_normal(len(BOUNDS))
        else:
            step = scale * random.standard_normal(len(BOUNDS))
        proposal = np.clip(origin + step, 0.0, 1.0)
        if misfit(rows, choice, of_vector(proposal)) <= limit:
            points.append(proposal)
        elif len(points) <= 2 * len(BOUNDS):
            scale *= 0.97  # The first steps were too large.
    return np.array(points)


def _far_apart(points: np.ndarray, num: int) -> np.ndarray:
    """Selects the first point, the extremes of each parameter, and then repeatedly the point farthest from the rest."""
    chosen = [0, *points.argmin(axis=0), *points.argmax(axis=0)]
    chosen = list(dict.fromkeys(int(index) for index in chosen))
    scaled = points / np.maximum(np.ptp(points, axis=0), 1e-12)
    while len(chosen) < min(num, len(points)):
        nearest = np.linalg.norm(scaled[:, None] - scaled[chosen], axis=2).min(axis=1)
        chosen.append(int(nearest.argmax()))
    return points[chosen]
