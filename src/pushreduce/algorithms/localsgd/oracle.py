"""The oracle of Local SGD and its extensions, which replays a trace for all workers at once in float64 NumPy.

It must share no code with `algorithm.py`. The trace has one list of events per rank, in that rank's order:

    {"event": "average", "step": k, "num_samples": b, "learning_rate": eta}    a warm-up step (no gradient if b = 0)
    {"event": "step", "step": k, "num_samples": b, "learning_rate": eta}       local step k, counted from 0
    {"event": "post", "round": t, "first": a, "end": b, "learning_rate": eta,
     "rounded": r}                                                             elements a to b - 1 are sent
    {"event": "apply", "round": t}                                             their mean is applied

The warm-up steps, which average the gradients, come before all other events. With compression, r says whether the round
is compressed, and a fragment's first "post" has "parameters" (see `CompressedMean`). With IsoLoCo it has "isotropic",
a list of [a, m, n] for each hidden matrix [m, n], which starts at element a of the fragment. So it has with
whitening, where a matrix may be a kernel or some rows of a parameter.

With an outer optimizer, that event also has "sizes", the number of elements of each parameter. A parameter without any
outer gradient then stays where it is, and so does an entry of a hidden matrix that has never had one. Earlier releases
moved both, and wrote no "sizes". The event has "weight" if the worker's change counts with another factor than 1.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.oracles.compressed import CompressedMean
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
    """Replays a trace of Local SGD with the outer optimizer that the settings select.

    Round t covers the elements a to b - 1 on all ranks, and with P fragments, P consecutive rounds cover all elements.
    On these elements, a round computes z = mean_i(s_i), then y <- outer(y, z) once for all workers, and then
    x_i <- y + (x_i - s_i).

    In a compressed round, z = y + the `CompressedMean` of s_i - y. Any other round adds the mean of the residuals to z.
    If only residuals arrive, they amend the previous outer step. A trace without "parameters" is from commit 0a30a58,
    which subtracted each residual from its s_i.

    With IsoLoCo, SparseLoCo, whitening and `low_memory`, all rounds are compressed. A worker sends nothing if it has
    taken no step since it last sent these elements. The last two discard most residuals.

    At their own pace, each change counts by its steps, and the mean is scaled to the most steps of any worker.

    Args:
        x0, events, gradient, rule: see `oracles/global_view.py`. Every worker gets a copy of the rule.

    Returns:
        The workers' final parameters, float64 [n, d].

    Raises:
        ValueError: if the trace is invalid. The message names the rank and the event. Steps and rounds must count up
            from 0, a round may be applied only after every rank has posted it, and a worker may have only one round per
            fragment outstanding.
    """
    workers = [_Worker(rank, x0.astype(np.float64), copy.deepcopy(rule)) for rank in range(len(events))]
    num_averaged = _averaged_steps(workers, events, gradient)
    outer = _Outer(settings, workers[0].x.copy(), sum(worker.num_samples for worker in workers), seed)
    posted: dict[int, list[tuple[int, Event]]] = {}
    num_complete = 0

    def advance(rank: int, event: Event) -> bool:
        """Applies `event`, or returns False if it cannot happen yet."""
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
                worker.last_step = step
            case {"event": "post", "round": t, "first": a, "end": b, "learning_rate": _}:
                if t != worker.num_posted:
                    reject(worker.rank, event, f"this is the rank's round {worker.num_posted}")
                if any(a < other.end and other.first < b for other in worker.sent.values()):
                    reject(worker.rank, event, "some of these elements are still outstanding")
                worker.weight = event.get("weight", worker.weight)
                worker.sent[t] = _Sent(
                    a,
                    b,
                    worker.x[a:b].copy(),
                    worker.last_step - worker.last_post.get(a, -1),
                    event.get("unchanged", []),
                    worker.weight,
                )
                worker.last_post[a] = worker.last_step
                worker.num_posted += 1
                posted.setdefault(t, []).append((worker.num_samples, event))
                while len(posted.get(num_complete, ())) == len(workers):
                    posts = posted.pop(num_complete)
                    outer.round(num_complete, [w.sent[num_complete] for w in workers], posts)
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
                reject(worker.rank, event, "this is not an event of Local SGD at this point")
        return True

    follow(events, advance, lambda _rank, _event: "not all ranks post that round", first=num_averaged)
    return np.stack([worker.x for worker in workers])


def _averaged_steps(workers: list[_Worker], events: Sequence[Sequence[Event]], gradient: Gradient) -> int:
    """Takes the warm-up steps x_i <- rule_i(x_i, sum_j b_j g_j / sum_j b_j), and returns their number."""
    number = 0
    while any(number < len(trace) and trace[number]["event"] == "average" for trace in events):
        samples = 0
        weighted = np.zeros_like(workers[0].x)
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
            learning_rate = trace[number]["learning_rate"]
            worker.x = worker.rule.update(worker.x, weighted / samples, learning_rate)
        number += 1
    return number


@dataclass
class _Sent:
    first: int
    end: int
    values: Vector
    num_steps: int
    unchanged: list[int]
    weight: float


@dataclass
class _Worker:
    rank: int
    x: Vector
    rule: Rule
    num_steps: int = 0
    num_samples: int = 0
    num_posted: int = 0
    num_applied: int = 0
    weight: float = 1.0
    last_step: int = -1
    """The number of the latest local step."""
    last_post: dict[int, int] = field(default_factory=dict)
    """The `last_step` at which each fragment was last sent, by its first element."""
    sent: dict[int, _Sent] = field(default_factory=dict)
    """The snapshots of the outstanding rounds, by round."""


class _Outer:
    """The outer optimizer's weights y and momentum u, which are the same on all workers."""

    def __init__(self, settings: LocalSGDSettings, y: Vector, num_samples: int, seed: int) -> None:
        self._seed = seed
        self._wires: dict[int, CompressedMean] = {}  # By the fragment's first element.
        self._sizes: dict[int, list[int]] = {}
        self._directions: dict[int, Vector] = {}
        self._learning_rate = 0.0
        self._isotropic: dict[int, list[list[int]]] = {}
        self._settings = settings
        self._y = y
        self._u = np.zeros_like(y)
        self._samples_before = np.full(len(y), num_samples)
        self.results: dict[int, Vector] = {}

    def round(self, number: int, sent: Sequence[_Sent], posts: Sequence[tuple[int, Event]]) -> None:
        """Computes one round. `posts` holds each rank's "post" event and the number of its samples up to that event."""
        a = sent[0].first
        b = sent[0].end
        for snapshot, (_, event) in zip(sent, posts, strict=True):
            if (snapshot.first, snapshot.end) != (a, b):
                reject(
                    0, event, f"other ranks post elements {snapshot.first} to {snapshot.end} in this round"
                )
        y = self._y[a:b]
        u = self._u[a:b]
        _, post = posts[0]
        compression = self._settings.chosen_compression
        if "parameters" in post:
            self._wires[a] = CompressedMean(compression.name, post["parameters"], len(sent), self._seed, post)
        matrices = self._isotropic.setdefault(a, post.get("isotropic", []))
        wire = self._wires.get(a)
        outer = self._settings.outer
        sizes = self._sizes.setdefault(a, post.get("sizes", []))
        has_own_pace = self._settings.pace == "own"
        block = self._settings.local_steps
        weights = np.array(
            [snapshot.weight * (snapshot.num_steps / block if has_own_pace else 1) for snapshot in sent]
        )
        changes = np.stack(
            [weight * (snapshot.values - y) for weight, snapshot in zip(weights, sent, strict=True)]
        )
        unchanged = [snapshot.unchanged for snapshot in sent]
        with_decay = changes.copy()
        decay = wire.take_decay(changes, y) if wire and post["rounded"] else 0.0
        messages = changes.copy()
        steps = np.array([snapshot.num_steps for snapshot in sent])
        is_lean = self._settings.low_memory or outer in ("whitened", "scaled")
        if wire and (self._settings.always_compress or is_lean or outer in ("isoloco", "sparseloco")):
            sends = np.array([snapshot.num_steps > 0 for snapshot in sent], dtype=float)
            if is_lean:
                wire.keep_mixed_blocks(changes, sends, unchanged)
            is_sparse = outer == "sparseloco"
            z = y + (
                wire.among_senders(changes, sends, self._settings.outer_momentum, unchanged)
                if is_sparse
                else wire.mean(changes, sends, unchanged)
            )
        elif post["rounded"] and wire:
            z = y + wire.mean(changes, np.ones(len(sent)))
        elif post["rounded"]:
            distance, residuals = rounded_mean(changes, compression.name)
            z = y + distance
            for snapshot, residual in zip(sent, residuals, strict=True):
                snapshot.values -= residual
        else:
            z = y + changes.mean(axis=0) + (wire.flush() if wire else 0.0)
        if outer == "scaled":
            rules = np.array([event.get("rules", np.zeros((len(sizes), 2))) for _, event in posts])
            for index, own in enumerate(np.split(np.arange(len(y)), np.cumsum(sizes)[:-1])):
                lengths = np.linalg.norm(messages[:, own], axis=1) * (steps > 0 if wire else 1.0)
                has_decay = (messages[:, own] == with_decay[:, own]).all(axis=1)
                shrinkage = np.mean(rules[:, index, 1] * steps * weights * has_decay) * y[own]
                z[own] = y[own] + _scaled(
                    z[own] - y[own], lengths, rules[:, index, 0], shrinkage, compression.name
                )
        if outer not in ("isoloco", "whitened"):  # These add the decay after changing the singular values.
            z = z + decay
            decay = 0.0
        if self._settings.outer == "none":
            y[:] = self.results[number] = z
            return
        samples = sum(num_samples for num_samples, _ in posts)
        learning_rates = [event["learning_rate"] for _, event in posts if event["learning_rate"] > 0]
        if learning_rates:
            self._learning_rate = float(np.mean(learning_rates))
        gamma = self._learning_rate if self._settings.outer == "slowmo" else 1.0
        if samples > self._samples_before[a] and gamma > 0:  # A rank has taken a step since the last round.
            d = (y - z) / gamma
            gain = steps.max() / np.mean(weights * steps) if has_own_pace else 1.0
            if self._settings.outer_floor:  # The decay is then that of the new y.
                rates = np.divide(decay, y, out=np.zeros_like(y), where=y != 0)
                y -= gain * self._floor(a, gain * d, int(steps.max()) if has_own_pace else block) * d
                decay = rates * y
            for first, rows, columns in matrices:
                matrix = d[first : first + rows * columns].reshape(rows, columns)
                has_moved = (matrix != 0) | (u[first : first + rows * columns].reshape(rows, columns) != 0)
                matrix[:] = (_whitened if outer == "whitened" else _isotropic)(matrix) * (
                    has_moved if sizes else 1.0
                )
            d = gain * (d - decay)
            if outer != "scaled":
                u[:] = self._settings.outer_momentum * u + d
            step = u if self._settings.outer == "slowmo" else d + self._settings.outer_momentum * u
            if sizes:
                step = step * np.repeat([part.any() for part in np.split(d, np.cumsum(sizes)[:-1])], sizes)
            y -= self._settings.outer_lr * gamma * (d if outer == "sparseloco" else step)
        elif sizes and gamma == 0:
            y -= self._settings.outer_lr * (y - z)
        elif wire and gamma > 0 and outer != "scaled":
            u += (y - z) / gamma
            gain = 1.0 if self._settings.outer == "slowmo" else 1.0 + self._settings.outer_momentum
            y -= self._settings.outer_lr * gain * (y - z)
        elif not wire and not compression.is_none:
            y[:] = z
        self._samples_before[a:b] = samples
        self.results[number] = y.copy()

    def _floor(self, first: int, change: Vector, num_steps: int) -> float:
        """Compares every k-th entry of a fragment's last two changes, where k is odd and leaves about 1,024."""
        now = change[:: len(change) // 2048 * 2 + 1].copy()
        before = self._directions.get(first)
        self._directions[first] = now
        return self._settings.outer_floor * _share_of_floor(now, before, num_steps)


def _scaled(
    mean: Vector, lengths: Vector, noise_factors: Vector, shrinkage: Vector, compression: str
) -> Vector:
    """Returns one parameter's mean change as `--outer scaled` applies it, by way of the mean cosine between workers."""
    if not lengths.any():
        return mean
    if compression.startswith("2bit"):
        kept = float(np.clip(mean @ mean / lengths.mean() ** 2, 0.8, 1.0))
    else:
        kept = 1.0
    noise_factor = np.average(noise_factors, weights=lengths)
    if np.count_nonzero(lengths) == 1 or not noise_factor:
        return mean / kept
    squares = lengths @ lengths
    cosine = np.clip(
        (len(lengths) ** 2 * (mean @ mean) / kept - squares) / (lengths.sum() ** 2 - squares), 0, 1
    )
    signal_share = cosine / (cosine + noise_factor * (1 - cosine))
    gain = (signal_share + (1 - signal_share) * squares / lengths.sum() ** 2) ** -0.5
    return gain * (mean / kept + shrinkage) - shrinkage


def _share_of_floor(now: Vector, before: Vector | None, num_steps: int) -> float:
    """Returns the larger of the shares for a small change and for a steady one."""
    mean_square = np.sum(now**4) / (np.sum(now**2) or 1.0) / num_steps**2
    if_small = 3.5e-5**2 / (3.5e-5**2 + mean_square)
    if before is None:
        return float(max(if_small, np.interp(num_steps, [24, 48], [0.75, 0])))
    cosine = max(now @ before / (np.linalg.norm(now) * np.linalg.norm(before) or 1.0), 0.0)
    return float(max(if_small, np.interp(cosine ** (2 / max(num_steps, 4) ** 0.5), [0.88, 0.96], [0, 1])))


def _whitened(matrix: Vector) -> Vector:
    """Returns `matrix` with the same norm and nearly equal large singular values in each block of its shorter side."""
    if matrix.shape[0] > matrix.shape[1]:
        return _whitened(matrix.T).T
    blocks = []
    for block in np.array_split(matrix, -(-len(matrix) // 128)):
        left, values, right = np.linalg.svd(block, full_matrices=False)
        if norm := np.linalg.norm(values):
            shifts = norm / np.array([[2], [14]])
            values = (values * shifts / (values**2 + shifts**2)).sum(axis=0)
            values *= norm / np.linalg.norm(values)
        blocks.append(left * values @ right)
    return np.concatenate(blocks)


def _isotropic(matrix: Vector) -> Vector:
    """Returns `matrix` with equal singular values, as far as seven Newton-Schulz steps make them equal."""
    left, values, right = np.linalg.svd(matrix, full_matrices=False)
    levels = values / (np.linalg.norm(values) or 1.0)
    for step in range(7):
        a, b, c = (3.4445, -4.7750, 2.0315) if step < 5 else (1.875, -1.25, 0.375)
        levels = a * levels + b * levels**3 + c * levels**5
    return np.mean(levels * values) * (left * levels) @ right
