"""The optimizers, wire formats and trace handling that all oracles share, in float64 NumPy.

This module must share no code with the implementations or with `communication`. Their agreement is evidence only as
long as they have nothing in common but the papers' formulas. Each algorithm's oracle is the `oracle.py` in its package,
and `research/simulation/replay.py` reads the traces of real runs.

A trace has one list of events per rank, in that rank's order. Events are the dictionaries that `--trace` writes, and
each oracle documents its own. Every gradient appears in exactly one event with `num_samples` > 0, in the order of the
rank's steps. The name `worker` is reserved for `--worker host`.

An oracle takes `x0`, the initial parameters of all workers (float64 [d]), the `events` of each rank, a `gradient`
function (see `Gradient`), and `rule`, the optimizer in its initial state. It returns the workers' final parameters,
float64 [n, d]. If the trace is invalid, it raises a ValueError that names the rank and the event (see `reject`).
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
"""Maps (rank, step, x) to the gradient at x of that rank's mini-batch `step`, counted from 0. Both are float64 [d]."""


# -- optimizers


class Rule(Protocol):
    """One worker's optimizer with its state."""

    def update(self, x: Vector, gradient: Vector, learning_rate: float) -> Vector:
        """Returns the parameters after one step from `x`. All vectors are float64 [d]."""


def _clip(gradient: Vector, max_norm: float | None) -> Vector:
    """Clips like torch.nn.utils.clip_grad_norm_ with the L2 norm, including its 1e-6."""
    if max_norm is None:
        return gradient
    return gradient * min(1.0, max_norm / (float(np.linalg.norm(gradient)) + 1e-6))


@dataclass
class SGD:
    """torch.optim.SGD without dampening: v <- mu v + g. It steps along v, or along g + mu v with Nesterov momentum."""

    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: Vector | float = 0.0
    """One value per parameter [d], or a single value for all."""
    max_grad_norm: float | None = None
    _velocity: Vector | float = field(default=0.0, init=False)

    def update(self, x: Vector, gradient: Vector, learning_rate: float) -> Vector:
        g = _clip(gradient, self.max_grad_norm) + self.weight_decay * x
        self._velocity = self.momentum * self._velocity + g
        return x - learning_rate * (g + self.momentum * self._velocity if self.nesterov else self._velocity)

    def correct(self, change: Vector) -> None:
        """Sets v <- v + change between two steps."""
        self._velocity = self._velocity + change


@dataclass
class Adam:
    """torch.optim.Adam without amsgrad (weight decay added to the gradient), or AdamW if `decoupled`."""

    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8
    weight_decay: Vector | float = 0.0
    """One value per parameter [d], or a single value for all."""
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
    """Rounds to the nearest "bfloat16" or "float16", with ties to even. It converts to float32 first."""
    single = x.astype(np.float32)
    if wire_dtype == "float16":
        return single.astype(np.float16).astype(np.float64)
    bits = single.view(np.uint32)
    nearest = (bits + np.uint32(0x7FFF) + (bits >> 16 & 1)) & np.uint32(0xFFFF0000)
    return nearest.view(np.float32).astype(np.float64)


def rounded_mean(x: Vector, wire_dtype: str) -> tuple[Vector, Vector]:
    """Returns the rounded mean of rounded messages and the residuals, so that sum_i x_i = n mean + sum_i residual_i.

    This is how commit 0a30a58 rounded, whose traces can still be replayed. `compressed.py` has the current formats. The
    elements are split among the workers in n equal parts, of which the last may be shorter. Each worker's residual also
    includes the rounding error of its part's sum.

    Args:
        x: the messages, float64 [n, d].

    Returns:
        The mean [d] and the residuals [n, d].
    """
    sent = rounded(x, wire_dtype)
    total = sent.sum(axis=0)
    mean = rounded(total / len(x), wire_dtype)
    residual = x - sent
    part = -(-x.shape[1] // len(x))
    for worker in range(len(x)):
        own = slice(worker * part, (worker + 1) * part)
        residual[worker, own] += total[own] - len(x) * mean[own]
    return mean, residual


# -- low-rank compression


def orthonormal(columns: Vector) -> Vector:
    """Orthonormalises `columns` [m, r] by Gram-Schmidt. A column of which less than 1e-3 remains becomes zero."""
    basis = np.zeros_like(columns)
    for j, column in enumerate(columns.T):
        residual = column - basis @ (basis.T @ column)
        if np.linalg.norm(residual) > 1e-3 * np.linalg.norm(column):
            basis[:, j] = residual / np.linalg.norm(residual)
    return basis


# -- traces


def reject(rank: int, event: Event, reason: str) -> NoReturn:
    """Raises the ValueError that rejects a trace because of one rank's event."""
    raise ValueError(f"rank {rank}, event {event}: {reason}")


def follow(
    events: Sequence[Sequence[Event]],
    advance: Callable[[int, Event], bool],
    why_never: Callable[[int, Event], str],
    *,
    first: int = 0,
) -> None:
    """Applies all events, in each rank's own order and in any feasible order between ranks.

    Args:
        events: one trace per rank.
        advance: applies a rank's event, or returns False if it cannot happen yet.
        why_never: returns the reason why a rank's event can never happen.
        first: the index of the event at which each trace starts.

    Raises:
        ValueError: if an event can never happen.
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
    """Orders the changes that ranks make independently to shared data, by their sequence numbers.

    Args:
        events: one trace per rank.
        place_of: returns the location that an event changes, or None. An event with a location must have a "number".
    """

    def __init__(
        self, events: Sequence[Sequence[Event]], place_of: Callable[[Event], Hashable | None]
    ) -> None:
        numbers: defaultdict[Hashable, list[int]] = defaultdict(list)
        for trace in events:
            for event in trace:
                if (place := place_of(event)) is not None:
                    numbers[place].append(event["number"])
        self._pending = {place: sorted(found, reverse=True) for place, found in numbers.items()}

    def is_next(self, place: Hashable, number: int) -> bool:
        """Returns whether `number` is the next change at `place`, and if so marks it as done."""
        if self._pending[place][-1] != number:
            return False
        self._pending[place].pop()
        return True
