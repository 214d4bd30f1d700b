"""The oracle of AD-PSGD, which replays a trace for all workers at once in float64 NumPy.

It must share no code with `algorithm.py`. Odd ranks are passive, and the others average with their copy m. The trace
has one list of events per rank:

    {"event": "step", "step": k, "num_samples": b, "learning_rate": eta}    local step k, counted from 0
    {"event": "begin", "exchange": e}                                       s <- x
    {"event": "take", "exchange": e, "partner": j, "number": v}

On an active rank, "take" means a <- (m_j + s) / 2, m_j <- a, x <- x + a - s. On a passive rank, j is the rank itself,
and "take" means m <- m + d, x <- x + m - s, where d is s minus the value of m at the rank's last exchange.

The changes to one m happened in the order of their numbers. The oracle applies each change at its "take" event. This is
valid because a rank has only one exchange in flight, so no earlier event of that rank can depend on the change.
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
    """Replays a trace of AD-PSGD.

    Args:
        x0, events, gradient, rule: see `oracles/global_view.py`. Every worker gets a copy of the rule.

    Returns:
        The workers' final parameters, float64 [n, d].

    Raises:
        ValueError: if the trace is invalid. The message names the rank and the event. Steps and exchanges must be
            numbered consecutively. A rank may have only one exchange in flight, for at most `exchange_steps` steps and
            with a passive rank.
    """
    workers = workers_at(x0, len(events), rule, for_steps=settings.exchange_steps)
    m = {worker.rank: worker.x for worker in workers if worker.rank % 2 == 1}
    agreed = dict(m)  # The value of m at each passive rank's last exchange.
    changes = NumberedChanges(events, lambda event: event["partner"] if event["event"] == "take" else None)

    def advance(rank: int, event: Event) -> bool:
        """Applies `event`, or returns False if it cannot happen yet."""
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
                reject(rank, event, "this is not an event of AD-PSGD")
        return True

    follow(
        events,
        advance,
        lambda _rank, _event: "an earlier change of the same weights is missing from the trace",
    )
    return np.stack([worker.x for worker in workers])
