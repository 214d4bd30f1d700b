"""Local SGD and its relatives from the global view: all workers at once, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Events, one list a rank in that rank's order:

    {"event": "average", "step": k, "num_samples": b, "learning_rate": eta}    averaged gradients; b = 0: none
    {"event": "step", "step": k, "num_samples": b, "learning_rate": eta}       local step k, counted from 0
    {"event": "post", "round": t, "first": a, "end": b, "learning_rate": eta,
     "rounded": r}                                                             elements a to b - 1 are sent
    {"event": "apply", "round": t}                                             their mean is taken

Steps with averaged gradients come before all others.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.oracles.global_view import (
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
    settings: LocalSGDSettings,
    *,
    seed: int,
) -> Vector:
    """Local SGD along a trace, with the outer step that the settings say.

    Round t has the elements a to b - 1, equal on all ranks, which P rounds one after another cut all elements into. In
    it z = mean_i(s_i), then y <- outer(y, z) on these elements, once for all workers, and x_i <- y + (x_i - s_i).

    If it is rounded, z = y + the `rounded_mean` of s_i - y, and from s_i is taken what worker i keeps.

    Args:
        x0, events, gradient, rule: see `global_view.py`; every worker gets a copy of the rule.

    Returns:
        The workers' parameters at the end, float64 [n, d].

    Raises:
        ValueError: the trace breaks a rule; names rank and event. Steps and rounds count up from 0, a round is applied
            after every rank has posted it, and a worker has at most one of each fragment outstanding.
    """
    workers = [_Worker(rank, x0.astype(np.float64), copy.deepcopy(rule)) for rank in range(len(events))]
    num_averaged = _averaged_steps(workers, events, gradient)
    outer = _Outer(settings, workers[0].x.copy(), sum(worker.num_samples for worker in workers))
    posted: dict[int, list[tuple[int, Event]]] = {}
    num_complete = 0

    def advance(rank: int, event: Event) -> bool:
        """Lets `event` happen; False: it cannot yet."""
        nonlocal num_complete
        worker = workers[rank]
        match event:
            case {"event": "step", "step": step, "num_samples": b, "learning_rate": learning_rate}:
                if step != worker.num_steps:
                    reject(worker.rank, event, f"this is the rank's step {worker.num_steps}")
                g = gradient(worker.rank, step, worker.x.copy())
                worker.x = worker.rule.update(worker.x, g, learning_rate)
                worker.num_steps += 1
                worker.num_samples += b
            case {"event": "post", "round": t, "first": a, "end": b, "learning_rate": _}:
                if t != worker.num_posted:
                    reject(worker.rank, event, f"this is the rank's round {worker.num_posted}")
                if any(a < other.end and other.first < b for other in worker.sent.values()):
                    reject(worker.rank, event, "some of these elements are still outstanding")
                worker.sent[t] = _Sent(a, b, worker.x[a:b].copy())
                worker.num_posted += 1
                posted.setdefault(t, []).append((worker.num_samples, event))
                while len(posted.get(num_complete, ())) == len(workers):
                    told = posted.pop(num_complete)
                    outer.round(num_complete, [w.sent[num_complete] for w in workers], told)
                    num_complete += 1
            case {"event": "apply", "round": t}:
                if t != worker.num_applied or t not in worker.sent:
                    reject(worker.rank, event, "the rank has no such round outstanding")
                if t >= num_complete:
                    return False
                sent = worker.sent.pop(t)
                worker.x[sent.first : sent.end] += outer.results[t] - sent.values
                worker.num_applied += 1
            case _:
                reject(worker.rank, event, "this is no event of Local SGD here")
        return True

    follow(events, advance, lambda _rank, _event: "not all ranks post that round", first=num_averaged)
    return np.stack([worker.x for worker in workers])


def _averaged_steps(workers: list[_Worker], events: Sequence[Sequence[Event]], gradient: Gradient) -> int:
    """Takes the steps with averaged gradients: x_i <- rule_i(x_i, sum_j b_j g_j / sum_j b_j). Returns how many."""
    number = 0
    while any(number < len(trace) and trace[number]["event"] == "average" for trace in events):
        samples, weighted = 0, np.zeros_like(workers[0].x)
        for worker, trace in zip(workers, events, strict=True):
            match trace[number] if number < len(trace) else {}:
                case {"event": "average", "step": _, "num_samples": 0, "learning_rate": _}:
                    pass
                case {"event": "average", "step": step, "num_samples": b, "learning_rate": _}:
                    if step != worker.num_steps:
                        reject(worker.rank, trace[number], f"this is the rank's step {worker.num_steps}")
                    weighted += b * gradient(worker.rank, step, worker.x.copy())
                    worker.num_steps += 1
                    worker.num_samples += b
                    samples += b
                case other:
                    reject(worker.rank, other, f"others average gradients in round {number}")
        for worker, trace in zip(workers, events, strict=True):
            rate = trace[number]["learning_rate"]
            worker.x = worker.rule.update(worker.x, weighted / samples, rate)
        number += 1
    return number


@dataclass
class _Sent:
    first: int
    end: int
    values: Vector


@dataclass
class _Worker:
    rank: int
    x: Vector
    rule: Rule
    num_steps: int = 0
    num_samples: int = 0
    num_posted: int = 0
    num_applied: int = 0
    sent: dict[int, _Sent] = field(default_factory=dict)
    """By round: what is outstanding."""


class _Outer:
    """y and u, which all workers would compute alike."""

    def __init__(self, settings: LocalSGDSettings, y: Vector, num_samples: int) -> None:
        self._settings, self._y, self._u = settings, y, np.zeros_like(y)
        self._samples_before = np.full(len(y), num_samples)
        self.results: dict[int, Vector] = {}

    def round(self, number: int, sent: Sequence[_Sent], told: Sequence[tuple[int, Event]]) -> None:
        """One round; `told`: of each rank its samples until it posted, and the event."""
        a, b = sent[0].first, sent[0].end
        for each, (_, event) in zip(sent, told, strict=True):
            if (each.first, each.end) != (a, b):
                reject(0, event, f"other ranks post elements {each.first} to {each.end} in this round")
        y, u = self._y[a:b], self._u[a:b]
        if told[0][1]["rounded"]:
            distances = np.stack([each.values - y for each in sent])
            distance, rests = rounded_mean(distances, self._settings.wire_dtype)
            z = y + distance
            for each, rest in zip(sent, rests, strict=True):
                each.values -= rest
        else:
            z = np.mean([each.values for each in sent], axis=0)
        if self._settings.outer == "none":
            y[:] = self.results[number] = z
            return
        samples = sum(num_samples for num_samples, _ in told)
        rates = [event["learning_rate"] for _, event in told if event["learning_rate"] > 0]
        if rates:
            self._rate = float(np.mean(rates))
        gamma = self._rate if self._settings.outer == "slowmo" else 1.0
        if samples > self._samples_before[a] and gamma > 0:  # somebody has taken a step since
            d = (y - z) / gamma
            u[:] = self._settings.outer_momentum * u + d
            step = u if self._settings.outer == "slowmo" else d + self._settings.outer_momentum * u
            y -= self._settings.outer_lr * gamma * step
        elif self._settings.wire_dtype != "full":  # rounding has left something
            y[:] = z
        self._samples_before[a:b] = samples
        self.results[number] = y.copy()
