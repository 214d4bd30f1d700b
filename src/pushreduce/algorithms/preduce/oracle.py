"""Partial all-reduce from the global view: all workers at once, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Events, one list a rank in that rank's order:

    {"event": "step", "step": k, "num_samples": b, "learning_rate": eta}    local step k, counted from 0
    {"event": "begin", "exchange": e}               s <- x
    {"event": "take", "exchange": e, "group": g}    x <- x + mean - s, with the mean of s over those who take group g
    {"event": "leave", "exchange": e}               there was no group
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector, follow, reject
from pushreduce.algorithms.oracles.traced_worker import workers_at
from pushreduce.algorithms.preduce.settings import PReduceSettings


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: PReduceSettings,
    *,
    seed: int,
) -> Vector:
    """Partial all-reduce along a trace.

    Args:
        x0, events, gradient, rule: see `global_view.py`; every worker gets a copy of the rule.

    Returns:
        The workers' parameters at the end, float64 [n, d].

    Raises:
        ValueError: the trace breaks a rule; names rank and event. Steps and exchanges count up, one is under way at
            most, for `group_steps` steps at most; a group has P members, and no rank twice.
    """
    workers = workers_at(x0, len(events), rule, for_steps=settings.group_steps)
    members = _members(events, settings.group_size)
    # By rank and exchange: others may take a mean with it when the rank is further.
    all_sent: list[list[Vector]] = [[] for _ in events]

    def advance(rank: int, event: Event) -> bool:
        """Lets `event` happen; False: it cannot yet."""
        worker = workers[rank]
        match event:
            case {"event": "step"}:
                worker.step(event, gradient)
            case {"event": "begin", "exchange": exchange}:
                worker.begin(event, exchange)
                all_sent[rank].append(worker.x)
            case {"event": "take", "exchange": exchange, "group": group}:
                sent = worker.sent_in(event, exchange)
                if any(
                    len(all_sent[other]) <= its_exchange for other, its_exchange in members[group].items()
                ):
                    return False
                mean = np.mean([all_sent[other][its] for other, its in members[group].items()], axis=0)
                worker.end(mean - sent)
            case {"event": "leave", "exchange": exchange}:
                worker.sent_in(event, exchange)
                worker.end(0.0)
            case _:
                reject(rank, event, "this is no event of a partial all-reduce")
        return True

    follow(events, advance, lambda _rank, _event: "another member of the group has sent nothing")
    return np.stack([worker.x for worker in workers])


def _members(events: Sequence[Sequence[Event]], group_size: int) -> dict[int, dict[int, int]]:
    """By group: its members' ranks, and which exchange of theirs it was."""
    members: defaultdict[int, dict[int, int]] = defaultdict(dict)
    for rank, trace in enumerate(events):
        for event in trace:
            if event["event"] == "take":
                if rank in members[event["group"]]:
                    reject(rank, event, "the rank has been in this group already")
                members[event["group"]][rank] = event["exchange"]
    for rank, trace in enumerate(events):
        for event in trace:
            if event["event"] == "take" and len(members[event["group"]]) != group_size:
                reject(
                    rank, event, f"a group has {group_size} members, this one {len(members[event['group']])}"
                )
    return members
