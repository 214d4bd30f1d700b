"""The settings among which `auto` chooses. It imports no torch.

experiments/task_suite validates them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from pushreduce.settings.section import option

MAX_BLOCKED_SHARE = 0.1
"""All-reduce SGD is kept if workers are predicted to wait for at most this share of their time."""
_PERIODS = (4, 5, 6, 8, 9, 10, 12, 15, 18, 20, 24)
_SHORT_PERIODS = (2, 3)
"""These are for workers at their own pace, of which the fastest takes several steps for each of the slowest's."""
_MIN_FRAGMENTS = 3
"""The fragment in flight takes three times its size in memory."""
SCALED = "scaled"
WHITENED = "whitened"
NESTEROV = "nesterov"
"""A stored run with --join may have this outer step, and still changes between its formats."""
FORMATS = {32: "none", 16: "bfloat16", 8: "8bit", 4: "4bit:hadamard", 3: "3bit:hadamard", 2: "2bit:hadamard"}
_OUTER_STEPS: dict[str, dict[int, dict[str, Any]]] = {
    SCALED: {4: {}, 2: {}},
    WHITENED: {
        4: {"outer_lr": 0.8, "outer_momentum": 0.5, "outer_floor": 2.0},
        2: {"outer_lr": 0.9, "outer_momentum": 0.6, "outer_floor": 2.0},
    },
    NESTEROV: {
        4: {"compression": "4bit", "outer_lr": 1.0, "outer_momentum": 0.5, "low_memory": True},
        2: {"outer_lr": 1.1, "outer_momentum": 0.6, "low_memory": True},
    },
}
"""The settings of each outer step, by the number of bits. Rounding to 2 bits shortens an update."""
_LOW_FLOOR = 0.25
"""With high momentum, changes keep their direction past a minimum, and a higher floor would feed that oscillation."""
_FRAGMENTS_OF_ONLY_WORKER = 8


@dataclass(frozen=True, eq=False)
class Candidate:
    """An algorithm and the keyword arguments of its settings."""

    algorithm: str
    settings: dict[str, Any]

    @property
    def options(self) -> str:
        """The options of `pushreduce train` that select it."""
        words = (
            option(name) if value is True else f"{option(name)} {value}"
            for name, value in self.settings.items()
        )
        return " ".join([f"--algorithm {self.algorithm}", *words])

    def with_settings(self, **settings: Any) -> Candidate:
        return Candidate(self.algorithm, self.settings | settings) if settings else self

    @property
    def compression(self) -> str:
        return str(self.settings.get("compression", "none"))

    @property
    def bits(self) -> int:
        return next(bits for bits, name in FORMATS.items() if name.startswith(self.compression))

    @property
    def period(self) -> int:
        """The number of steps after which the whole model has been averaged once."""
        return int(self.settings.get("local_steps", 1))

    @property
    def staleness(self) -> int:
        return int(self.settings.get("staleness", 0))

    @property
    def num_fragments(self) -> int:
        return int(self.settings.get("num_fragments", 1))


ALL_REDUCE = Candidate("allreduce", {})
FORECAST = Candidate("pipesgd", {"forecast": True})


def streaming(period: int, staleness: int, bits: int, offload: bool, /, *, outer: str = SCALED) -> Candidate:
    """Returns Local SGD that always has one fragment in flight, for `staleness` steps."""
    return _streaming(period, staleness, bits, offload, outer)


@cache  # Candidates are compared by identity.
def _streaming(period: int, staleness: int, bits: int, offload: bool, outer: str, /) -> Candidate:
    settings: dict[str, Any] = {
        "local_steps": period,
        "num_fragments": period // staleness,
        "staleness": staleness,
        "compression": FORMATS[bits],
        "outer": outer,
        **_OUTER_STEPS[outer][bits],
    }
    return Candidate("localsgd", settings | ({"offload": True} if offload else {}))


def with_low_floor(candidate: Candidate) -> Candidate:
    has_floor = "outer_floor" in candidate.settings
    return candidate.with_settings(outer_floor=_LOW_FLOOR) if has_floor else candidate


def only_worker(worker: int, staleness: int, *, offload: bool) -> Candidate:
    """Returns Local SGD in which one worker takes the steps of one machine, and streams its weights to the others."""
    usual = streaming(_FRAGMENTS_OF_ONLY_WORKER * staleness, staleness, 4, offload, outer=NESTEROV)
    return usual.with_settings(compression=FORMATS[4], outer_lr=1.0, outer_momentum=0.0, only_worker=worker)


def all_streaming(*, offload: bool = False, outer: str = SCALED, speed_ratio: float = 1.0) -> list[Candidate]:
    """Returns the candidates for slow links. The first is the least lossy. See `relative_steps` for `speed_ratio`."""
    return [
        streaming(period, staleness, bits, offload, outer=outer)
        for period in (*_SHORT_PERIODS, *_PERIODS)
        if period * speed_ratio >= _PERIODS[0]
        for staleness in range(1, max(period // _MIN_FRAGMENTS, 1) + 1)
        if period % staleness == 0
        for bits in _OUTER_STEPS[outer]
    ]


def is_lean(settings: Mapping[str, Any]) -> bool:
    """Returns whether a choice's settings are those of `streaming`. The choices of earlier releases are not."""
    return settings.get("outer") in (SCALED, WHITENED) or bool(settings.get("low_memory"))


def relative_steps(candidate: Candidate, num_workers: int, speed_ratio: float = 1.0) -> float:
    """Returns the steps that a candidate is assumed to need, over those of all-reduce SGD.

    This is the price that `auto` puts on sending less, and not a prediction for any one task. It grows with the time
    until the other workers see a step, and with the share of the progress that comes from them.

    Args:
        speed_ratio: the steps that the fastest worker takes for each step of the schedule.
    """
    if candidate is ALL_REDUCE:
        return 1.0
    age = (speed_ratio * (candidate.period + 2 * candidate.staleness) - 2) / _PERIODS[0]
    rounding = 1.05 if candidate.compression.startswith("2bit") else 1.0
    return rounding * math.pow(age, 0.1 * min(math.log2(num_workers), 3)) / (1 - MAX_BLOCKED_SHARE)


_MUON_ON_FEW, _FEW = Candidate("lasgd", {"staleness": 1, "compression": "2bit:hadamard"}), 4


def too_many_workers(family: str, algorithm: str, settings: Mapping[str, Any], num_workers: int) -> str:
    """Returns a warning if a run has the choice of release 0.2.0 for Muon on few workers, but many workers, or else "".

    Args:
        family: the optimizer, as a value of --optimizer.
        settings: the algorithm's settings, under the names that the candidates use.
    """
    is_same = (family, algorithm) == ("muon", "lasgd") and _MUON_ON_FEW.settings.items() <= settings.items()
    if not is_same or num_workers <= _FEW:
        return ""
    return (
        f"with this optimizer, `{_MUON_ON_FEW.options}` suits at most {_FEW} workers, and may end at a much higher "
        f"loss with {num_workers}: use fewer workers, or start a new run with auto"
    )
