"""The random events of a run, and the time for which they leave each host able to work."""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

NUM_EVENTS, SECONDS_BETWEEN_EVENTS = 20, 60.0
_RECOVERY_SECONDS = 20.0
"""A host that has come back within this time is not a survivor yet. Its waiting lowers the share of kept time."""


class Event(NamedTuple):
    at: float
    """The seconds since the first step."""
    kind: Literal["kill", "join", "freeze", "outage"]
    host: int
    seconds: int = 0


def draw(num_hosts: int, seed: int) -> list[Event]:
    """Returns five events of each kind. At most one host is dead at a time, and the first to die is host 0."""
    chance = random.Random(seed)
    kinds = ["kill or join"] * (NUM_EVENTS // 2) + ["freeze", "outage"] * (NUM_EVENTS // 4)
    chance.shuffle(kinds)
    events: list[Event] = []
    dead = None
    for number, kind in enumerate(kinds):
        at = SECONDS_BETWEEN_EVENTS * (number + chance.uniform(0.85, 1.15))
        host = chance.choice([each for each in range(num_hosts) if each != dead])
        if kind != "kill or join":
            events.append(Event(at, "freeze" if kind == "freeze" else "outage", host, chance.randint(10, 35)))
        elif dead is None:
            dead = host if any(each.kind == "kill" for each in events) else 0
            events.append(Event(at, "kill", dead))
        else:
            events.append(Event(at, "join", dead))
            dead = None
    return events


def absences(events: Sequence[Event], host: int, end: float) -> list[tuple[float, float]]:
    """Returns the times at which a host is dead, frozen or cut off. Its start-up and its recovery count as live."""
    own = [each for each in events if each.host == host and each.at < end]
    spans = []
    for index, event in enumerate(own):
        if event.kind == "kill":
            spans.append((event.at, min([end, *(each.at for each in own[index + 1 :])])))
        elif event.kind != "join":
            spans.append((event.at, min(event.at + event.seconds, end)))
    return spans


def live_seconds(events: Sequence[Event], num_hosts: int, end: float) -> float:
    return num_hosts * end - sum(b - a for host in range(num_hosts) for a, b in absences(events, host, end))


def stops_of_survivors(
    events: Sequence[Event], step_ends: Sequence[Sequence[float]], step_seconds: Sequence[float]
) -> list[float]:
    """Returns for each event the longest time for which another host stood still between two steps, until the next."""
    stops = []
    for index, event in enumerate(events):
        until = min([event.at + SECONDS_BETWEEN_EVENTS, *(each.at for each in events[index + 1 :])])
        longest = 0.0
        for host, (ends, seconds) in enumerate(zip(step_ends, step_seconds, strict=True)):
            away = absences(events, host, float("inf"))
            for a, b in pairwise(ends):
                is_own = any(a < to + _RECOVERY_SECONDS and since < b for since, to in away)
                if host != event.host and event.at < b and a < until and not is_own:
                    longest = max(longest, b - a - seconds)
        stops.append(longest)
    return stops
