"""The algorithms and settings among which `auto`, `forecast` and `streaming` choose. This module imports no torch.

Most candidates are streaming Local SGD: the workers take local steps, and average one fragment of the model at a time
in the background. An outer step, the step of a second optimizer, then applies the workers' mean change to that
fragment. `LocalSGDSettings` explains the settings.

Workers "at their own pace" take further steps instead of waiting for an average, so a fast one takes more
steps than a slow one. The period and the staleness of a candidate then count the slowest worker's steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from pushreduce.communication.interface.remedies import is_script_unchanged
from pushreduce.settings.section import option

MIN_PERIOD = 4
"""The shortest period that `streaming` chooses, counted in steps of the fastest worker. See `Candidate.period`."""
SCALED = "scaled"
"""The default outer step of `streaming`, which lengthens the mean change to that of one optimizer with all batches."""
WHITENED = "whitened"
"""The outer step that makes the large singular values of each matrix's change about equal."""
NESTEROV = "nesterov"
"""The outer step of `only_worker`, and of some stored runs with --join, which still switch between 4 and 2 bits."""
FORMATS = {32: "none", 16: "bfloat16", 8: "8bit", 4: "4bit:hadamard", 3: "3bit:hadamard", 2: "2bit:hadamard"}
"""The value of --compression for each number of bits per element."""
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
"""The settings of each outer step, by the number of bits. They differ because rounding to 2 bits shortens an update."""
_LOW_FLOOR = 0.25
"""The `outer_floor` for SGD with high momentum.

The floor lengthens the whitened outer step while the workers' change keeps its direction. With high momentum, the
change keeps its direction even past a minimum, so a higher floor would feed an oscillation.
"""
_FRAGMENTS_OF_ONLY_WORKER = 8
"""The number of fragments in the candidates that `only_worker` returns."""


@dataclass(frozen=True, eq=False)
class Candidate:
    """An algorithm and the keyword arguments of its settings."""

    algorithm: str
    settings: dict[str, Any]

    @property
    def options(self) -> str:
        """The options of `pushreduce train` that select this candidate."""
        words = (
            option(name) if value is True else f"{option(name)} {value}"
            for name, value in self.settings.items()
        )
        return " ".join([f"--algorithm {self.algorithm}", *words])

    @property
    def pasteable(self) -> str:
        """Those options as this job's command takes them. For an unchanged script, that is `pushreduce run`."""
        if not is_script_unchanged():
            return self.options
        words = (f"--setting {name}={str(value).lower()}" for name, value in self.settings.items())
        return " ".join([f"--algorithm {self.algorithm}", *words])

    def with_settings(self, **settings: Any) -> Candidate:
        """Returns a copy with these settings added or replaced, or the candidate itself if none are given."""
        return Candidate(self.algorithm, self.settings | settings) if settings else self

    @property
    def compression(self) -> str:
        """The value of --compression, where "none" is float32."""
        return str(self.settings.get("compression", "none"))

    @property
    def bits(self) -> int:
        """The number of bits per element in the candidate's messages, if that is fixed."""
        # A prefix is enough, because the Nesterov candidates use "4bit" without ":hadamard".
        return next(bits for bits, name in FORMATS.items() if name.startswith(self.compression))

    @property
    def period(self) -> int:
        """The number of steps after which the whole model has been averaged once."""
        return int(self.settings.get("local_steps", 1))

    @property
    def staleness(self) -> int:
        """The number of steps that a worker takes while one fragment's average is in flight."""
        return int(self.settings.get("staleness", 0))

    @property
    def num_fragments(self) -> int:
        return int(self.settings.get("num_fragments", 1))


ALL_REDUCE = Candidate("allreduce", {})
"""Uncompressed all-reduce SGD. A copy with a compression is another object, so `is` tells the two apart."""
SYNCHRONOUS = ALL_REDUCE.with_settings(compression="auto")
"""All-reduce SGD in as many bits as the link has time for."""
FORECAST = Candidate("pipesgd", {"forecast": True})
"""Pipelined SGD, where a rank takes a provisional step with its own gradient while the mean is in flight."""


def streaming(period: int, staleness: int, bits: int, offload: bool, /, *, outer: str = SCALED) -> Candidate:
    """Returns Local SGD that always has one fragment in flight, for `staleness` steps.

    For example, a period of 12 and a staleness of 3 give 4 fragments, of which one leaves every 3 steps. With
    `offload`, the algorithm keeps its state in host memory.
    """
    # Passing every argument by position gives one key in the cache, whether or not the caller gave `outer`.
    return _streaming(period, staleness, bits, offload, outer)


@cache  # Candidates are compared by identity, so equal arguments must give the same object.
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
    """Returns the candidate with `_LOW_FLOOR`, or unchanged if its outer step has no floor."""
    has_floor = "outer_floor" in candidate.settings
    return candidate.with_settings(outer_floor=_LOW_FLOOR) if has_floor else candidate


def only_worker(worker: int, staleness: int, *, offload: bool) -> Candidate:
    """Returns Local SGD in which one worker takes the steps of one machine, and streams its weights to the others."""
    period = _FRAGMENTS_OF_ONLY_WORKER * staleness
    bits = 4
    usual = streaming(period, staleness, bits, offload, outer=NESTEROV)
    # With a learning rate of 1 and no momentum, the outer step applies the worker's change as it is.
    return usual.with_settings(
        compression=FORMATS[bits], outer_lr=1.0, outer_momentum=0.0, only_worker=worker
    )


def is_lean(settings: Mapping[str, Any]) -> bool:
    """Returns whether the settings select the low-memory form of Local SGD, which alone allows `offload`.

    All results of `streaming` do, but the choice that an earlier release has stored for a run may not.
    """
    return settings.get("outer") in (SCALED, WHITENED) or bool(settings.get("low_memory"))
