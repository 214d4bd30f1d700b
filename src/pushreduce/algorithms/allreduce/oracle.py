"""SGD-AR from the global view: one model, the mean gradient of all ranks, in float64 NumPy, along a trace.

Shares nothing with `algorithm.py`, and must not. Events, one list a rank in that rank's order:

    {"event": "round", "round": k, "num_samples": b, "learning_rate": eta}  b = 0: contributes nothing

They may have "loss_divisor": D, the same on all ranks, where b g / D travels and not g, which matters to rounding.

The first round's have "rounded": [[a, b], ...] where gradients are: the elements a to b - 1 of each.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.oracles.global_view import Event, Gradient, Rule, Vector, reject, rounded_mean


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: AllReduceSettings,
    *,
    seed: int,
) -> Vector:
    """A run's trace; see `replay_allreduce`, and `spec.AlgorithmSpec.oracle`."""
    return replay_allreduce(x0, events, gradient, rule, wire_dtype=settings.wire_dtype)


def replay_allreduce(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    *,
    wire_dtype: str = "full",
) -> Vector:
    """SGD-AR along a trace: x <- rule(x, sum_i b_i g_i / sum_i b_i), the same on all workers.

    A rank's mini-batches are counted by the rounds that it contributes to. A round to which nobody
    contributes changes nothing.

    Where gradients are rounded, what a worker keeps of a round (`rounded_mean`) comes to its next gradient.

    Args:
        x0, events, gradient, rule: see `global_view.py`.
        wire_dtype: how large gradients travel.

    Returns:
        The workers' parameters at the end, float64 [n, d]; all rows are equal.

    Raises:
        ValueError: the trace breaks a rule; names rank and event. All ranks take the same rounds, counted
            from 0, and update with the same learning rate.
    """
    x, rule = x0.astype(np.float64), copy.deepcopy(rule)
    num_steps = [0] * len(events)
    num_rounds = max(len(trace) for trace in events)
    wire = _Wire(wire_dtype, events[0][0].get("rounded", []) if events[0] else [], len(events), len(x))
    for k in range(num_rounds):
        gradients, samples, learning_rates = np.zeros((len(events), len(x))), np.zeros(len(events)), []
        divisor = max(trace[k].get("loss_divisor", 0) for trace in events if k < len(trace))
        for rank, trace in enumerate(events):
            if k == len(trace):
                reject(rank, trace[-1] if trace else {}, f"the trace ends; others go on to round {k}")
            match trace[k]:
                case {"event": "round", "round": number, "num_samples": b, "learning_rate": learning_rate}:
                    if number != k:
                        reject(rank, trace[k], f"this is the rank's round {k}")
                    learning_rates.append(learning_rate)
                    if b > 0:
                        gradients[rank] = gradient(rank, num_steps[rank], x.copy())
                        num_steps[rank] += 1
                        samples[rank] = b
                case _:
                    reject(rank, trace[k], "this is no event of SGD-AR")
        if samples.any():
            for rank, learning_rate in enumerate(learning_rates):
                if learning_rate != learning_rates[0]:
                    reject(rank, events[rank][k], f"rank 0 updates at learning rate {learning_rates[0]}")
            x = rule.update(x, wire.mean(gradients, samples, divisor), learning_rates[0])
    return np.tile(x, (len(events), 1))


class _Wire:
    """The mean over samples, of gradients that are rounded where `ranges` [[a, b], ...] say."""

    def __init__(
        self, wire_dtype: str, ranges: Sequence[Sequence[int]], num_workers: int, num_elements: int
    ) -> None:
        self._wire_dtype, self._ranges = wire_dtype, [slice(*each) for each in ranges]
        self._rests = np.zeros((num_workers, num_elements))

    def mean(self, gradients: Vector, samples: Vector, loss_divisor: int) -> Vector:
        """Of gradients [n, d] by the samples of each [n]; with a divisor (not 0) they travel weighted already."""
        mean = samples @ gradients / samples.sum()
        if loss_divisor > 0:
            gradients = gradients * samples[:, None] / loss_divisor
        contributing = samples[samples > 0]
        for own in self._ranges:
            waiting = np.where(samples[:, None] > 0, 0.0, self._rests[:, own])
            sending = gradients[:, own] + self._rests[:, own] - waiting
            sent, rests = rounded_mean(sending, self._wire_dtype)
            self._rests[:, own] = rests + waiting
            if loss_divisor > 0:
                mean[own] = sent * len(samples) * loss_divisor / samples.sum()
            elif (contributing == contributing[0]).all():
                mean[own] = sent * len(samples) / len(contributing)
            else:  # by a second average, which is not rounded
                mean[own] += sent - gradients[:, own].mean(axis=0)
        return mean
