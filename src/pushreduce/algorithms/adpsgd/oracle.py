"""AD-PSGD from the global view: all workers at once, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Odd ranks are passive: others average with their m. Events, one list a
rank:

    {"event": "step", "step": k, "num_samples": b, "learning_rate": eta}    local step k, counted from 0
    {"event": "begin", "exchange": e}                                       s <- x
    {"event": "take", "exchange": e, "partner": j, "number": v}

of which the last is, of an active rank, a <- (m_j + s) / 2, m_j <- a, x <- x + a - s; and of a passive one, with j its
own rank, m <- m + d, x <- x + m - s, where d is what its x has moved by from where it last agreed with m to s.

Changes of one m happened in the order of their numbers. They are followed where they are taken: a rank has one under
way, so that nothing before a take in its own trace can have followed from it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from pushreduce.algorithms.adpsgd.settings import ADPSGDSettings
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


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: ADPSGDSettings,
    *,
    seed: int,
) -> Vector:
    """AD-PSGD along a trace.

    Args:
        x0, events, gradient, rule: see `global_view.py`; every worker gets a copy of the rule.

    Returns:
        The workers' parameters at the end, float64 [n, d].

    Raises:
        ValueError: the trace breaks a rule; names rank and event. Steps and exchanges count up, one is under way at
            most, for `exchange_steps` steps at most, and with a passive rank.
    """
    workers = workers_at(x0, len(events), rule, for_steps=settings.exchange_steps)
    m = {worker.rank: worker.x for worker in workers if worker.rank % 2 == 1}
    agreed = dict(m)  # where x and m of a passive rank last agreed
    changes = NumberedChanges(events, lambda event: event["partner"] if event["event"] == "take" else None)

    def advance(rank: int, event: Event) -> bool:
        """Lets `event` happen; False: it cannot yet."""
        worker = workers[rank]
        match event:
            case {"event": "step"}:
                worker.step(event, gradient)
            case {"event": "begin", "exchange": exchange}:
                worker.begin(event, exchange)
            case {"event": "take", "exchange": exchange, "partner": partner, "number": number}:
                sent = worker.sent_in(event, exchange)
                if partner not in m or (rank in m and partner != rank):
                    reject(rank, event, "only active ranks have partners, and those are passive")
                if not changes.is_next(partner, number):
                    return False
                if rank in m:
                    m[rank] = agreed[rank] = m[rank] + (sent - agreed[rank])
                else:
                    m[partner] = (m[partner] + sent) / 2
                worker.end(m[partner] - sent)
            case _:
                reject(rank, event, "this is no event of AD-PSGD")
        return True

    follow(events, advance, lambda _rank, _event: "an earlier change of the same weights is in no trace")
    return np.stack([worker.x for worker in workers])
