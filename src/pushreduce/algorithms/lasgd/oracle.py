"""LASGD from the global view: Algorithm 1 for all workers at once, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Events, one list a rank in that rank's order:

    {"event": "step", "step": k, "num_samples": b, "learning_rate": eta}    local step k, counted from 0
    {"event": "post", "round": t, "rounded": r}                             the snapshot s is sent, perhaps rounded
    {"event": "apply", "round": t}                                          x += alpha (z_t - s)
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.oracles.global_view import (
    SGD,
    Event,
    Gradient,
    Rule,
    Vector,
    follow,
    reject,
    rounded_mean,
)


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: LASGDSettings,
    *,
    seed: int,
) -> Vector:
    """A run's trace; see `replay_lasgd`, and `spec.AlgorithmSpec.oracle`."""
    nesterov_momentum = rule.momentum if isinstance(rule, SGD) and rule.nesterov else 0.0
    return replay_lasgd(
        x0,
        events,
        gradient,
        rule,
        alpha=settings.elastic_alpha,
        beta=settings.elastic_beta,
        gradient_point=settings.point_for(len(events), nesterov_momentum),
        wire_dtype=settings.wire_dtype,
    )


def replay_lasgd(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    *,
    alpha: float = 1.0,
    beta: float = 1.0,
    gradient_point: float = 1.0,
    wire_dtype: str = "full",
) -> Vector:
    """LASGD (Algorithm 1, elastic form of equations 3-6) along a trace.

    A round is z_t = (1 - beta) z_(t-1) + beta mean_i(s_i) with z_(-1) = x0, and x_i += alpha (z_t - s_i).

    Local steps are taken from y_i, and move x_i by as much. It is x_i to begin with, and after a round
    y_i = z_t + gradient_point (x_i - z_t). One worker alone is the mean at any time: there y = x.

    If it is rounded, z_t = z_(t-1) + the `rounded_mean` of s_i - z_(t-1), and from s_i is taken what worker i keeps.

    Args:
        x0: where all workers begin, float64 [d].
        events: one trace a rank.
        gradient: see `Gradient`.
        rule: the optimizer in its initial state; every worker gets a copy.
        alpha, beta: of the elastic form.
        gradient_point: as above.
        wire_dtype: of rounds that are rounded.

    Returns:
        The workers' parameters at the end, float64 [n, d].

    Raises:
        ValueError: the trace breaks a rule; names rank and event. Rounds and steps count up from 0; one
            average is outstanding at a time; a round is applied after *every* rank has posted it.
    """
    start = x0.astype(np.float64)
    workers = [_LASGDWorker(rank, start, start, copy.deepcopy(rule)) for rank in range(len(events))]
    # A worker posts round t having applied t - 1, so when all have posted t nobody needs an older centre.
    centre, num_complete = start, 0  # z_(num_complete - 1)
    snapshots: dict[int, Vector] = {}  # s by rank, of round num_complete
    own_share = 1.0 if len(workers) == 1 else gradient_point

    def advance(rank: int, event: Event) -> bool:
        """Lets `event` happen; False: it cannot yet."""
        nonlocal centre, num_complete, snapshots
        worker = workers[rank]
        match event:
            case {"event": "step", "step": step, "num_samples": _, "learning_rate": learning_rate}:
                if step != worker.num_steps:
                    reject(worker.rank, event, f"this is the rank's step {worker.num_steps}")
                worker.num_steps += 1
                g = gradient(worker.rank, step, worker.y.copy())
                moved = worker.rule.update(worker.y, g, learning_rate) - worker.y
                worker.x, worker.y = worker.x + moved, worker.y + moved
            case {"event": "post", "round": t, "rounded": is_rounded}:
                if worker.snapshot is not None:
                    reject(worker.rank, event, f"round {worker.num_rounds - 1} is still outstanding")
                if t != worker.num_rounds:
                    reject(worker.rank, event, f"this is the rank's round {worker.num_rounds}")
                worker.num_rounds += 1
                worker.snapshot = snapshots[worker.rank] = worker.x.copy()
                if len(snapshots) == len(workers):
                    sent = np.stack([snapshots[rank] for rank in range(len(workers))])
                    if is_rounded:
                        distance, rests = rounded_mean(sent - centre, wire_dtype)
                        for each, rest in zip(workers, rests, strict=True):
                            each.snapshot = each.snapshot - rest
                        centre = centre + distance
                    else:
                        centre = (1 - beta) * centre + beta * sent.mean(axis=0)
                    num_complete, snapshots = t + 1, {}
            case {"event": "apply", "round": t}:
                if worker.snapshot is None or t != worker.num_rounds - 1:
                    reject(worker.rank, event, "the rank has no such round outstanding")
                if t == num_complete:
                    return False
                worker.x = worker.x + alpha * (centre - worker.snapshot)
                worker.y = own_share * worker.x + (1 - own_share) * centre
                worker.snapshot = None
            case _:
                reject(worker.rank, event, "this is no event of LASGD")
        return True

    def why_never(_rank: int, _event: Event) -> str:
        return f"ranks {[other for other in range(len(workers)) if other not in snapshots]} never post that round"

    follow(events, advance, why_never)
    return np.stack([worker.x for worker in workers])


@dataclass
class _LASGDWorker:
    rank: int
    x: Vector
    y: Vector
    """Where its next gradient is taken."""
    rule: Rule
    num_steps: int = 0
    num_rounds: int = 0
    snapshot: Vector | None = None
    """s of the outstanding round, num_rounds - 1."""
