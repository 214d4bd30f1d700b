"""What all oracles share: a run's workers from outside, in float64 NumPy, from the papers' formulas.

Owns the optimizers' formulas and the form of a trace. Shares no code with the pages or `communication`, and must not:
agreement between the two is evidence only while they have nothing in common but the papers. Each algorithm's oracle is
in its room (`oracle.py`); traces of real runs are read by `simulation/replay.py`.

A trace is one list of events a rank, in that rank's order; events are dictionaries as `--trace` writes them, and each
oracle says which there are. Every gradient that was taken is in exactly one event, with `num_samples` > 0, in the order
of the rank's steps; `worker` is no name for anything else in an event (`--worker host`).

An oracle gets x0, where all workers begin, float64 [d]; `events`, one trace a rank; `gradient`, see `Gradient`; and
`rule`, the optimizer in its initial state. It returns the workers' parameters at the end, float64 [n, d], and raises
ValueError, with rank and event, where a trace breaks a rule (`reject`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn, Protocol

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float64]
Event = dict[str, Any]
Gradient = Callable[[int, int, Vector], Vector]
"""(rank, step, x float64 [d]) -> float64 [d]: the gradient of rank's mini-batch `step` (counted from 0) at
x."""


# -- optimizers


class Rule(Protocol):
    """One worker's optimizer with its state."""

    def update(self, x: Vector, gradient: Vector, learning_rate: float) -> Vector:
        """The parameters after one step from `x`; all float64 [d]."""


def _clip(gradient: Vector, max_norm: float | None) -> Vector:
    """torch.nn.utils.clip_grad_norm_ with the L2 norm, its 1e-6 included."""
    if max_norm is None:
        return gradient
    return gradient * min(1.0, max_norm / (float(np.linalg.norm(gradient)) + 1e-6))


@dataclass
class SGD:
    """torch.optim.SGD with dampening 0: v <- mu v + g; the step is along v, or g + mu v for Nesterov's
    form."""

    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: Vector | float = 0.0
    """Of every parameter [d], or one for all."""
    max_grad_norm: float | None = None
    _velocity: Vector | float = field(default=0.0, init=False)

    def update(self, x: Vector, gradient: Vector, learning_rate: float) -> Vector:
        g = _clip(gradient, self.max_grad_norm) + self.weight_decay * x
        self._velocity = self.momentum * self._velocity + g
        return x - learning_rate * (g + self.momentum * self._velocity if self.nesterov else self._velocity)

    def correct(self, change: Vector) -> None:
        """v <- v + change, between two steps."""
        self._velocity = self._velocity + change


@dataclass
class Adam:
    """torch.optim.Adam without amsgrad (weight decay added to the gradient), or AdamW if `decoupled`."""

    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8
    weight_decay: Vector | float = 0.0
    """Of every parameter [d], or one for all."""
    decoupled: bool = False
    max_grad_norm: float | None = None
    _mean: Vector | float = field(default=0.0, init=False)
    _square: Vector | float = field(default=0.0, init=False)
    _num_steps: int = field(default=0, init=False)

    def update(self, x: Vector, gradient: Vector, learning_rate: float) -> Vector:
        g = _clip(gradient, self.max_grad_norm)
        if self.decoupled:
            x = x - learning_rate * self.weight_decay * x
        else:
            g = g + self.weight_decay * x
        self._num_steps += 1
        self._mean = self.beta1 * self._mean + (1 - self.beta1) * g
        self._square = self.beta2 * self._square + (1 - self.beta2) * g**2
        mean_hat = self._mean / (1 - self.beta1**self._num_steps)
        square_hat = self._square / (1 - self.beta2**self._num_steps)
        return x - learning_rate * mean_hat / (np.sqrt(square_hat) + self.epsilon)


# -- messages in reduced precision


def rounded(x: Vector, wire_dtype: str) -> Vector:
    """The nearest "bfloat16" or "float16", halves to even; by way of float32, as in PyTorch."""
    single = x.astype(np.float32)
    if wire_dtype == "float16":
        return single.astype(np.float16).astype(np.float64)
    bits = single.view(np.uint32)
    nearest = (bits + np.uint32(0x7FFF) + (bits >> 16 & 1)) & np.uint32(0xFFFF0000)
    return nearest.view(np.float32).astype(np.float64)


def rounded_mean(x: Vector, wire_dtype: str) -> tuple[Vector, Vector]:
    """The mean of rounded messages, rounded, and what each worker keeps: sum_i x_i = n mean + sum_i rest_i.

    Elements are dealt to workers in n equal parts (the last may be shorter), and each keeps what rounding takes of the
    sum of its part.

    Args:
        x: float64 [n, d].

    Returns:
        Mean [d] and rests [n, d].
    """
    sent = rounded(x, wire_dtype)
    total = sent.sum(axis=0)
    mean = rounded(total / len(x), wire_dtype)
    rest, part = x - sent, -(-x.shape[1] // len(x))
    for worker in range(len(x)):
        own = slice(worker * part, (worker + 1) * part)
        rest[worker, own] += total[own] - len(x) * mean[own]
    return mean, rest


# -- matrices of low rank


def orthonormal(columns: Vector) -> Vector:
    """Gram and Schmidt's; zeros where less than 1e-3 of a column [m, r] is left."""
    basis = np.zeros_like(columns)
    for j, column in enumerate(columns.T):
        rest = column - basis @ (basis.T @ column)
        if np.linalg.norm(rest) > 1e-3 * np.linalg.norm(column):
            basis[:, j] = rest / np.linalg.norm(rest)
    return basis


# -- traces


def reject(rank: int, event: Event, reason: str) -> NoReturn:
    """Refuses a trace for what `event` of `rank` does."""
    raise ValueError(f"rank {rank}, event {event}: {reason}")


def follow(
    events: Sequence[Sequence[Event]],
    advance: Callable[[int, Event], bool],
    why_never: Callable[[int, Event], str],
    *,
    first: int = 0,
) -> None:
    """Lets all events happen, each rank's in its order and between ranks in any that is possible.

    Args:
        events: one trace a rank.
        advance: (rank, event) lets it happen; False: it cannot yet.
        why_never: of an event that never can.
        first: number of the event that each trace begins at.

    Raises:
        ValueError: an event never can happen.
    """
    next_event = [first] * len(events)
    progressing = True
    while progressing:
        progressing = False
        for rank, trace in enumerate(events):
            while next_event[rank] < len(trace) and advance(rank, trace[next_event[rank]]):
                next_event[rank] += 1
                progressing = True
    for rank, trace in enumerate(events):
        if next_event[rank] < len(trace):
            event = trace[next_event[rank]]
            reject(rank, event, why_never(rank, event))


class NumberedChanges:
    """Changes of what several ranks change, each by itself: they happen in the order of their numbers.

    Args:
        events: one trace a rank.
        place_of: what an event changes; None: nothing. Such an event has a "number".
    """

    def __init__(
        self, events: Sequence[Sequence[Event]], place_of: Callable[[Event], Hashable | None]
    ) -> None:
        numbers: defaultdict[Hashable, list[int]] = defaultdict(list)
        for trace in events:
            for event in trace:
                if (place := place_of(event)) is not None:
                    numbers[place].append(event["number"])
        self._to_come = {place: sorted(found, reverse=True) for place, found in numbers.items()}

    def is_next(self, place: Hashable, number: int) -> bool:
        """Whether the change of that number is the next of the place; then it has happened."""
        if self._to_come[place][-1] != number:
            return False
        self._to_come[place].pop()
        return True
