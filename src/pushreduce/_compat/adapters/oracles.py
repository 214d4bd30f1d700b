"""The oracles that took their algorithm's settings as separate arguments."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.algorithms.allreduce import oracle as allreduce
from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.lasgd import oracle as lasgd
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector


def replay_allreduce(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    *,
    wire_dtype: str = "full",
    compression: str | None = None,
    seed: int = 0,
) -> Vector:
    """Replays a trace of SGD-AR."""
    settings = AllReduceSettings(compression=compression or wire_dtype)
    return allreduce.replay(x0, events, gradient, rule, settings, seed=seed)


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
    seed: int = 0,
) -> Vector:
    """Replays a trace of LASGD."""
    settings = LASGDSettings(
        elastic_alpha=alpha, elastic_beta=beta, gradient_point=gradient_point, compression=wire_dtype
    )
    return lasgd.replay(x0, events, gradient, rule, settings, seed=seed)
