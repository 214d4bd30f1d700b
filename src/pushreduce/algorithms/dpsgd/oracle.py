"""The oracle of D-PSGD and D2, which replays a trace for all workers at once in float64 NumPy, with one W per round.

It must share no code with `algorithm.py` except the graph's edges. Each rank's trace has one event per round k:

    {"event": "round", "round": k, "step": s, "num_samples": b, "learning_rate": eta}

The rank computes its gradient number s, counted from 0, at its x(k). If b = 0 and the step is null, then d(k) = 0. With
the workers' weights X and updates D as matrices [n, d], the rules are:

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
from pushreduce.algorithms.oracles.graph_weights import shares_sent
from pushreduce.communication.interface.topology import Topology, build_topology


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: DPSGDSettings,
    *,
    seed: int,
) -> Vector:
    """Replays a trace of D-PSGD.

    Args:
        x0, events, gradient, rule: see `oracles/global_view.py`. Every worker gets a copy of the rule.

    Returns:
        The workers' final parameters, float64 [n, d].

    Raises:
        ValueError: if the trace is invalid. The message names the rank and the event. Steps must count up from 0 and
            rounds from rank 0's first round, and all ranks must take the same rounds.
    """
    n = len(events)
    rules = [copy.deepcopy(rule) for _ in range(n)]
    topology = build_topology(settings.load_graph(), n, seed=seed)
    x = np.tile(x0.astype(np.float64), (n, 1))
    x_before = x
    displacements_before = np.zeros_like(x)
    num_steps = [0] * n
    num_rounds = max(map(len, events))
    first_trace = events[0]
    first = first_trace[0].get("round", 0) if first_trace else 0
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
                        reject(rank, event, f"its step is {num_steps[rank]}, or null without samples")
                    if b > 0:
                        g = gradient(rank, step, x[rank].copy())
                        displacements[rank] = rules[rank].update(x[rank], g, eta) - x[rank]
                        num_steps[rank] += 1
                case _:
                    reject(rank, event, "this is not an event of D-PSGD")
        w = mixing_matrix(topology, first + number)
        if settings.correction == "d2":
            assert np.allclose(w, w.T), "W is not symmetric"
            lazy = (np.eye(n) + w) / 2
            later = lazy @ (2 * x - x_before + displacements - displacements_before)
        else:
            later = w @ x + displacements if settings.mixing == "beside" else w @ (x + displacements)
        x_before = x
        displacements_before = displacements
        x = later
    return x


def mixing_matrix(topology: Topology, round_number: int) -> Vector:
    """Returns a round's W, float64 [n, n]. Each worker gives itself the weight that its neighbours leave over."""
    w = np.zeros((topology.size, topology.size))
    for j in range(topology.size):
        for i, share in shares_sent(topology, j, round_number).items():
            w[i, j] = share
    w += np.diag(1 - w.sum(axis=1))
    assert (w >= 0).all(), "W has a negative weight"
    assert np.allclose(w.sum(axis=0), 1.0), "W is not doubly stochastic"
    return w
