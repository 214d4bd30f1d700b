"""Traces of commit fa42fe1, whose events lack facts that the current oracles require."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from pushreduce.algorithms.oracles.global_view import Event, Vector


def replay_lasgd(
    current: Callable[..., Vector], x0: Vector, events: Sequence[Sequence[Event]], *args: Any, **kwargs: Any
) -> Vector:
    """LASGD could not round its messages, so its events did not say whether it had."""
    completed = [
        [{"rounded": False, **event} if event.get("event") == "post" else event for event in trace]
        for trace in events
    ]
    return current(x0, completed, *args, **kwargs)
