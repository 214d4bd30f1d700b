"""Pipe-SGD from the global view: one model, mean gradients applied late, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Events, one list a rank in that rank's order:

    {"event": "post", "round": k, "step": s, "num_samples": b}     the gradient is taken where the model is; b = 0: none
    {"event": "apply", "round": k, "learning_rate": eta}           x <- rule(x, sum_i b_i g_i / sum_i b_i)

The first "post" may have "damped" and "factored": [[i, a, m, n], ...], of parameter i, which is a matrix [m, n] in the
elements from a on. What is in none is not damped, and averaged in full.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np

from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector, orthonormal, reject
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: PipeSGDSettings,
    *,
    seed: int,
) -> Vector:
    """Pipe-SGD along a trace. All workers apply the same rounds, so one model, by the number of rounds, is enough.

    A round to which nobody contributes is not applied, and recorded by nobody.

    Args:
        x0, events, gradient, rule: see `global_view.py`.
        seed: of the first Q of parameter i, which is `default_rng([seed, i])`'s.

    Returns:
        The workers' parameters at the end, float64 [n, d]; all rows are equal.

    Raises:
        ValueError: the trace breaks a rule; names rank and event. Rounds and steps count up from 0; a gradient is at
            most `pipeline_steps` rounds old; all ranks apply the same rounds at the same learning rate.
    """
    posted, applied = zip(*(_read(rank, trace, settings) for rank, trace in enumerate(events)), strict=True)
    for rank, rounds in enumerate(applied):
        if [event["round"] for event in rounds] != [event["round"] for event in applied[0]]:
            reject(rank, rounds[-1] if rounds else {}, "rank 0 applies other rounds")
    rule, first = copy.deepcopy(rule), events[0][0] if events[0] else {}
    damped = [_Damped(place, settings, seed) for place in first.get("damped", ())]
    factored = [_Factored(place, settings, seed, len(events)) for place in first.get("factored", ())]
    models = [x0.astype(np.float64)]  # by how many rounds have been applied
    for number, event in enumerate(applied[0]):
        gradients, samples = np.zeros((len(events), len(x0))), np.zeros(len(events))
        for rank, rounds in enumerate(posted):
            num_applied, step, b = rounds.get(event["round"], (0, None, 0))
            if b > 0:
                gradients[rank], samples[rank] = gradient(rank, step, models[num_applied].copy()), b
            rate = applied[rank][number]["learning_rate"]
            if not np.isclose(rate, event["learning_rate"], rtol=1e-12, atol=0.0):
                reject(
                    rank, applied[rank][number], f"rank 0 updates at learning rate {event['learning_rate']}"
                )
        for sender in factored:
            gradients[:, sender.own] = sender.send(event["round"], gradients[:, sender.own], samples)
        x = rule.update(models[-1], samples @ gradients / samples.sum(), event["learning_rate"])
        for matrix in damped:
            x[matrix.own] -= matrix.excess((x - models[-1])[matrix.own])
        models.append(x)
    return np.tile(models[-1], (len(events), 1))


class _Damped:
    """The updates of one matrix; `place` as in a trace."""

    def __init__(self, place: Sequence[int], settings: PipeSGDSettings, seed: int) -> None:
        index, first, rows, columns = place
        self.own, self._shape = slice(first, first + rows * columns), (rows, columns)
        rank = min(min(rows, columns) // 4, settings.damped_rank)
        self._first_right = self._right = np.random.default_rng([seed, index]).standard_normal(
            (columns, rank)
        )
        self._share = settings.damped_share

    def excess(self, update: Vector) -> Vector:
        """What is taken off it, [rows x columns]."""
        update = update.reshape(self._shape)
        basis = orthonormal(update @ np.where(self._right.any(axis=0), self._right, self._first_right))
        self._right = update.T @ basis
        return ((1.0 - self._share) * basis @ basis.T @ update).ravel()


class _Factored:
    """What each worker sends and keeps of one matrix, by projections; `place` as in a trace."""

    def __init__(self, place: Sequence[int], settings: PipeSGDSettings, seed: int, num_workers: int) -> None:
        index, first, rows, columns = place
        self.own = slice(first, first + rows * columns)
        self._kept: Vector = np.zeros((num_workers, rows, columns))
        assert settings.sent_rank is not None
        right = np.random.default_rng([seed, index]).standard_normal((columns, settings.sent_rank))
        self._first = [np.zeros((rows, settings.sent_rank)), right]
        self._spans = [self._first] * (settings.pipeline_steps + 1)

    def send(self, round_number: int, gradients: Vector, samples: Vector) -> Vector:
        """Of the workers' gradients [n, rows x columns] and what they kept, by the samples of each [n]; likewise."""
        slot = round_number % len(self._spans)
        left, right = (
            orthonormal(np.where(span.any(axis=0), span, first))
            for span, first in zip(self._spans[slot], self._first, strict=True)
        )
        matrices = gradients.reshape(self._kept.shape) + self._kept
        mean = np.tensordot(samples / samples.sum(), matrices, axes=1)
        self._spans[slot] = [mean @ right, mean.T @ left]
        rests = matrices - left @ (left.T @ matrices)
        rests -= rests @ right @ right.T
        self._kept = np.where(samples[:, None, None] > 0, rests, self._kept)
        return (matrices - rests).reshape(gradients.shape)


def _read(
    rank: int, trace: Sequence[Event], settings: PipeSGDSettings
) -> tuple[dict[int, tuple[int, int, int]], list[Event]]:
    """Of one rank by round: rounds applied before it took its gradient, its step and samples. And what it applied."""
    posted: dict[int, tuple[int, int, int]] = {}
    applied: list[Event] = []
    num_steps = 0
    for event in trace:
        match event:
            case {"event": "post", "round": k, "step": step, "num_samples": b}:
                if k != len(posted):
                    reject(rank, event, f"this is the rank's round {len(posted)}")
                if b > 0 and step != num_steps:
                    reject(rank, event, f"this is the rank's step {num_steps}")
                num_steps += b > 0
                posted[k] = (len(applied), step, b)
            case {"event": "apply", "round": k, "learning_rate": _}:
                if k not in posted or (applied and k <= applied[-1]["round"]):
                    reject(rank, event, "the rank has no such round outstanding")
                if posted[k][2] > 0 and len(applied) - posted[k][0] > settings.pipeline_steps:
                    reject(rank, event, f"a gradient may be {settings.pipeline_steps} updates old at most")
                applied.append(event)
            case _:
                reject(rank, event, "this is no event of Pipe-SGD")
    return posted, applied
