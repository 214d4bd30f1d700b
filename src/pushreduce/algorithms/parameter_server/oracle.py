"""The parameter server from the global view: workers and servers at once, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Events, one list a rank in that rank's order:

    {"event": "step", "step": k, "num_samples": b, "learning_rate": eta}    local step k, counted from 0
    {"event": "begin", "push": p}                           s <- x
    {"event": "change", "first": a, "end": b, "number": v}  of elements a to b - 1: y <- y + (s - y') / n, where y' is
                                                            y as the rank has last taken it
    {"event": "take", "push": p}                            x <- x + y - s, with y as the change has left it
    {"event": "settle"}                                     x <- y, once all ranks have come to it

Changes of the same elements happened in the order of their numbers; each rank has them in the order in which they
happened to it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from pushreduce.algorithms.oracles.global_view import (
    Event,
    Gradient,
    NumberedChanges,
    Rule,
    Vector,
    follow,
    reject,
)
from pushreduce.algorithms.oracles.traced_worker import workers_at
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: ParameterServerSettings,
    *,
    seed: int,
) -> Vector:
    """Asynchronous SGD along a trace.

    Args:
        x0, events, gradient, rule: see `global_view.py`; every worker gets a copy of the rule.

    Returns:
        The workers' parameters at the end, float64 [n, d].

    Raises:
        ValueError: the trace breaks a rule; names rank and event. Steps and pushes count up; one push is under way at
            most, for `push_steps` steps at most, and changes every element once.
    """
    n, y = len(events), x0.astype(np.float64)
    workers = workers_at(x0, n, rule, for_steps=settings.push_steps)
    last_pulled = [worker.x for worker in workers]
    changes = NumberedChanges(
        events, lambda event: (event["first"], event["end"]) if event["event"] == "change" else None
    )
    settled: list[Vector] = []  # y whenever all ranks came to it
    num_settled, settling = [0] * n, set[int]()

    def settle(rank: int) -> bool:
        settling.add(rank)
        if num_settled[rank] == len(settled):
            if len(settling) < n or min(num_settled) < len(settled):
                return False
            settled.append(y.copy())
        workers[rank].x = last_pulled[rank] = settled[num_settled[rank]]
        num_settled[rank] += 1
        settling.remove(rank)
        return True

    def advance(rank: int, event: Event) -> bool:
        """Lets `event` happen; False: it cannot yet."""
        worker = workers[rank]
        match event:
            case {"event": "step"}:
                worker.step(event, gradient)
            case {"event": "begin", "push": push}:
                worker.begin(event, push)
            case {"event": "change", "first": a, "end": b, "number": number}:
                sent = worker.sent_for(event, a, b)
                if not changes.is_next((a, b), number):
                    return False
                y[a:b] += (sent - last_pulled[rank][a:b]) / n
                worker.received[a:b] = y[a:b]
            case {"event": "take", "push": push}:
                sent, pulled = worker.sent_in(event, push), worker.all_received(event)
                worker.end(pulled - sent)
                last_pulled[rank] = pulled
            case {"event": "settle"}:
                return settle(rank)
            case _:
                reject(rank, event, "this is no event of a parameter server")
        return True

    follow(events, advance, lambda _rank, _event: "an earlier change, or another rank's end, is in no trace")
    return np.stack([worker.x for worker in workers])
