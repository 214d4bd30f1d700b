"""The oracle of SGD-AR, which replays a trace with one model and the mean gradient of all ranks in float64 NumPy.

It must share no code with `algorithm.py`. The trace has one list of events per rank, in that rank's order:

    {"event": "round", "round": k, "num_samples": b, "learning_rate": eta}  b = 0 means that it contributes nothing

An event may have "loss_divisor": D, which is the same on all ranks. Then b g / D is sent instead of g, which affects
the compression.

If gradients are compressed, the first round that sends any has "compression", the name of the format, and "pieces": a
list for each message, with [a, index, *shape] for each of its parameters, whose elements begin at a. So has every round
in which the format changes. A trace of an earlier release lacks the name, or has "rounded": [[a, b], ...] instead,
where each pair means a message with the elements a to b - 1.

The oracle knows neither the factored formats nor a change of format, so it replays "auto" only while that is exact.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from math import prod

import numpy as np
from numpy.typing import NDArray

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.oracles.compressed import CompressedMean, compressed_mean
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
    """Replays a trace of SGD-AR, in which every worker applies x <- rule(x, sum_i b_i g_i / sum_i b_i).

    A rank uses its next mini-batch in each round to which it contributes. A round without contributions changes
    nothing. If gradients are compressed, a worker adds its residual (see `CompressedMean`) to its next gradient.

    Args:
        x0, events, gradient, rule: see `oracles/global_view.py`.
        settings, seed: the format of the gradients, and its seed. See `CompressedMean`.

    Returns:
        The workers' final parameters, float64 [n, d]. All rows are equal.

    Raises:
        ValueError: if the trace is invalid. The message names the rank and the event. All ranks must take the same
            rounds, counted from 0, and update with the same learning rate.
    """
    x = x0.astype(np.float64)
    rule = copy.deepcopy(rule)
    num_steps = [0] * len(events)
    num_rounds = max(len(trace) for trace in events)
    with_format = (event for event in events[0] if "pieces" in event or "rounded" in event)
    wire = _Wire(settings, next(with_format, {}), len(events), seed)
    for k in range(num_rounds):
        gradients = np.zeros((len(events), len(x)))
        samples = np.zeros(len(events))
        learning_rates = []
        divisor = max(trace[k].get("loss_divisor", 0) for trace in events if k < len(trace))
        for rank, trace in enumerate(events):
            if k == len(trace):
                reject(
                    rank, trace[-1] if trace else {}, f"the trace ends, but other ranks continue to round {k}"
                )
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
                    reject(rank, trace[k], "this is not an event of SGD-AR")
        if samples.any():
            for rank, learning_rate in enumerate(learning_rates):
                if learning_rate != learning_rates[0]:
                    reject(rank, events[rank][k], f"rank 0 updates at learning rate {learning_rates[0]}")
            x = rule.update(x, wire.mean(gradients, samples, divisor), learning_rates[0])
    return np.tile(x, (len(events), 1))


class _RoundedMean:
    """The counterpart of `CompressedMean` for the traces of earlier releases, which also rounded a rank's own part."""

    def __init__(self, wire_dtype: str, num_workers: int, num_elements: int) -> None:
        self._wire_dtype = wire_dtype
        self._residuals = np.zeros((num_workers, num_elements))

    def mean(self, values: Vector, weights: Vector) -> Vector:
        waiting = np.where(weights[:, None] > 0, 0.0, self._residuals)
        mean, residuals = rounded_mean(values + self._residuals - waiting, self._wire_dtype)
        self._residuals = residuals + waiting
        return mean


class _Wire:
    """Computes the mean over samples of gradients that are compressed as the trace's first event with a format says."""

    def __init__(self, settings: AllReduceSettings, first: Event, num_workers: int, seed: int) -> None:
        compression = settings.chosen_compression.name
        if first and (settings.chosen_compression.is_auto or settings.chosen_compression.is_factored):
            raise ValueError(
                f"the replay cannot follow gradients that --compression {compression} has compressed: record the run "
                "with another format, such as --compression 4bit"
            )
        self._pieces: list[tuple[NDArray[np.intp], Callable[[Vector, Vector], Vector]]] = [
            (np.arange(a, b), _RoundedMean(compression, num_workers, b - a).mean)
            for a, b in first.get("rounded", [])
        ]
        for piece in first.get("pieces", []):
            elements = np.concatenate([np.arange(a, a + prod(shape)) for a, _, *shape in piece])
            if settings.without_residual:
                self._pieces.append((elements, lambda values, _: compressed_mean(values, compression)[0]))
                continue
            compressed = CompressedMean(
                compression, [index_and_shape[1:] for index_and_shape in piece], num_workers, seed, first
            )
            self._pieces.append((elements, compressed.mean))

    def mean(self, gradients: Vector, samples: Vector, loss_divisor: int) -> Vector:
        """Returns the mean of `gradients` [n, d], weighted by `samples` [n]. With a divisor, they are sent weighted."""
        mean = samples @ gradients / samples.sum()
        if loss_divisor > 0:
            gradients = gradients * samples[:, None] / loss_divisor
        contributing = samples[samples > 0]
        for own, mean_of_piece in self._pieces:
            sent = mean_of_piece(gradients[:, own], (samples > 0).astype(np.float64))
            if loss_divisor > 0:
                mean[own] = sent * len(samples) * loss_divisor / samples.sum()
            elif (contributing == contributing[0]).all():
                mean[own] = sent * len(samples) / len(contributing)
            else:  # A second all-reduce, which is not compressed, corrects the weights.
                mean[own] += sent - gradients[:, own].mean(axis=0)
        return mean
