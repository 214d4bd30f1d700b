"""D-PSGD and D2 from the global view: all workers at once, one matrix W a round, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not, but the graph. Events, one list a rank, one event a round k:

    {"event": "round", "round": k, "step": s, "num_samples": b, "learning_rate": eta}

with the rank's gradient s, counted from 0, at its x(k); b = 0 and step null: d(k) = 0. As matrices [n, d], with D the
workers' displacements,

    beside  X(k+1) = W X(k) + D(k)
    after   X(k+1) = W (X(k) + D(k))
    D2      X(k+1) = (I + W) / 2 (2 X(k) - X(k-1) + D(k) - D(k-1)),    X(-1) = X(0), D(-1) = 0
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np

from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector, reject
from pushreduce.communication.interface.topology import build_topology


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: DPSGDSettings,
    *,
    seed: int,
) -> Vector:
    """D-PSGD along a trace.

    Args:
        x0, events, gradient, rule: see `global_view.py`; every worker gets a copy of the rule.

    Returns:
        The workers' parameters at the end, float64 [n, d].

    Raises:
        ValueError: the trace breaks a rule; names rank and event. Rounds and steps count up from 0 or where the first
            rank's begin, and all ranks take the same rounds.
    """
    n = len(events)
    rules = [copy.deepcopy(rule) for _ in range(n)]
    graph = "undirected-ring" if settings.neighbours == "ring" else settings.neighbours
    x = np.tile(x0.astype(np.float64), (n, 1))
    x_before, displacements_before = x, np.zeros_like(x)
    num_steps = [0] * n
    num_rounds = max(map(len, events))
    first = events[0][0].get("round", 0) if num_rounds and events[0] else 0
    for number in range(num_rounds):
        displacements = np.zeros_like(x)
        for rank, trace in enumerate(events):
            if number >= len(trace):
                reject(rank, trace[-1] if trace else {}, f"another rank takes round {first + number}, too")
            match event := trace[number]:
                case {"event": "round", "round": k, "step": step, "num_samples": b, "learning_rate": eta}:
                    if k != first + number:
                        reject(rank, event, f"round {first + number} is next")
                    if step != (num_steps[rank] if b > 0 else None):
                        reject(rank, event, f"its step is {num_steps[rank]}, or it has no samples")
                    if b > 0:
                        g = gradient(rank, step, x[rank].copy())
                        displacements[rank] = rules[rank].update(x[rank], g, eta) - x[rank]
                        num_steps[rank] += 1
                case _:
                    reject(rank, event, "this is no event of D-PSGD")
        w = mixing_matrix(graph, n, first + number)
        if settings.correction == "d2":
            lazy = (np.eye(n) + w) / 2
            later = lazy @ (2 * x - x_before + displacements - displacements_before)
        else:
            later = w @ x + displacements if settings.mixing == "beside" else w @ (x + displacements)
        x_before, displacements_before, x = x, displacements, later
    return x


def mixing_matrix(graph: str, num_workers: int, round_number: int) -> Vector:
    """W of a round, float64 [n, n]: equal weights for a worker and its neighbours.

    Args:
        graph: as for `build_topology`.
    """
    topology = build_topology(graph, num_workers)
    w = np.zeros((num_workers, num_workers))
    for i in range(num_workers):
        members = [i, *topology.in_neighbours(i, round_number)]
        w[i, members] = 1 / len(members)
    assert (w == w.T).all(), "W is not symmetric"
    assert np.allclose(w.sum(axis=0), 1.0), "W is not doubly stochastic"
    return w
