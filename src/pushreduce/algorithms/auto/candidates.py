"""The settings among which `auto` chooses. It imports no torch.

experiments/task_suite validates each of them, and a test checks that its stored results still cover all.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from pushreduce.settings.section import option

MAX_BLOCKED_SHARE = 0.1
"""A candidate hides its communication if workers are predicted to wait for at most this share of their time."""
MIN_LOSS_REDUCTION = 0.95
"""The share of all-reduce SGD's loss reduction that a candidate should reach on every task of the suite."""
MAX_VALIDATED_WORKERS = 4
"""The largest number of workers with which all candidates have run."""


@dataclass(frozen=True, eq=False)
class Candidate:
    """An algorithm and the keyword arguments of its settings."""

    algorithm: str
    settings: dict[str, Any]
    loss_reduction: float = MIN_LOSS_REDUCTION
    """The share of all-reduce SGD's loss reduction that it has reached on all its tasks. Users are told this."""
    validated_workers: int = MAX_VALIDATED_WORKERS
    """The largest number of workers among those tasks."""
    min_workers: int = 1
    max_workers: float = math.inf

    def suits(self, num_workers: int) -> bool:
        """Returns whether `auto` may choose it for this many workers."""
        return self.min_workers <= num_workers <= self.max_workers

    @property
    def options(self) -> str:
        """The options of `pushreduce train` that select it."""
        words = (
            option(name) if value is True else f"{option(name)} {value}"
            for name, value in self.settings.items()
        )
        return " ".join([f"--algorithm {self.algorithm}", *words])

    @property
    def compression(self) -> str:
        return str(self.settings.get("compression", "none"))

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

    @property
    def is_isotropic(self) -> bool:
        """Whether it takes IsoLoCo's outer step, which needs hidden matrices and much arithmetic."""
        return self.settings.get("outer") == "isoloco"


def _pipelined(look_ahead: float) -> Candidate:
    return Candidate("pipesgd", {"staleness": 1, "look_ahead": look_ahead, "compression": "2bit:hadamard"})


def _streaming(
    outer: str, local_steps: int, staleness: int, bits: int, rate: float, momentum: float
) -> Candidate:
    """Returns Local SGD that averages a third of the model at a time, so that the link is busy in every step."""
    settings: dict[str, Any] = {"local_steps": local_steps, "num_fragments": 3, "staleness": staleness}
    settings |= {
        "compression": f"{bits}bit:hadamard",
        "outer": outer,
        "outer_lr": rate,
        "outer_momentum": momentum,
    }
    return Candidate("localsgd", settings | ({} if outer == "isoloco" else {"always_compress": True}))


ALL_REDUCE = Candidate("allreduce", {})
# With LASGD, each worker orthogonalises its own gradient. That failed with the suite's batch split among 16 workers,
# probably because those gradients are noisier. Pipe-SGD orthogonalises the mean gradient, but its delay costs more.
_MUON_ON_FEW = Candidate("lasgd", {"staleness": 1, "compression": "2bit:hadamard"}, max_workers=4)
_MUON_ON_MANY = replace(_pipelined(2.0), loss_reduction=0.87, validated_workers=16, min_workers=5)
CANDIDATES: dict[str, tuple[Candidate, ...]] = {
    "muon": (_MUON_ON_FEW, _MUON_ON_MANY, _streaming("isoloco", 4, 1, 2, 0.8, 0.5)),
    "adam": (_streaming("isoloco", 5, 2, 4, 0.8, 0.7), _streaming("isoloco", 10, 4, 2, 1.2, 0.6)),
    "slow adam": (_streaming("nesterov", 5, 2, 4, 1.0, 0.5), _streaming("nesterov", 10, 4, 2, 1.0, 0.5)),
    "sgd": (_pipelined(1.0), _streaming("nesterov", 10, 4, 2, 1.0, 0.0)),
}
"""For each family of optimizers, the candidates after `ALL_REDUCE`, from the least to the most lossy."""
_MAX_SLOW_RATE = 2.5e-4
"""It leaves room for rates of full fine-tuning that have been scaled up with the batch."""


def family_of(optimizer: str, learning_rate: float, is_full_fine_tuning: bool = False) -> str:
    """Returns the key of `CANDIDATES` for a value of --optimizer, given its peak learning rate.

    IsoLoCo shrinks the largest directions of an update. At Adam's rates for pre-training, that prevents overshooting.
    At the low rates of full fine-tuning nothing overshoots, and those directions hold most of the progress. IsoLoCo
    has failed the suite's full fine-tuning, so with Adam, a run that is known to be of that kind never gets it.
    """
    family = optimizer.replace("adamw", "adam")
    is_slow = is_full_fine_tuning or learning_rate <= _MAX_SLOW_RATE
    return "slow adam" if family == "adam" and is_slow else family


def candidates_for(family: str, num_workers: int) -> tuple[Candidate, ...]:
    """Returns those of a family's `CANDIDATES` that suit this many workers. An unknown family has none."""
    return tuple(each for each in CANDIDATES.get(family, ()) if each.suits(num_workers))


def too_many_workers(family: str, algorithm: str, settings: Mapping[str, Any], num_workers: int) -> str:
    """Returns a warning if these are the settings of a candidate for fewer workers, or else "".

    That happens if a run keeps its choice when it resumes on a larger cluster.

    Args:
        settings: the algorithm's settings, under the names that the candidates use.
    """
    for each in CANDIDATES.get(family, ()):
        is_same = each.algorithm == algorithm and each.settings.items() <= settings.items()
        if is_same and num_workers > each.max_workers:
            return (
                f"with this optimizer, `{each.options}` suits at most {each.max_workers} workers, and may end at a "
                f"much higher loss with {num_workers}: use fewer workers, or start a new run with auto"
            )
    return ""
