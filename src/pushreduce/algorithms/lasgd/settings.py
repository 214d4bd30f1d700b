"""The settings of LASGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.algorithms.base.shared_settings import WireSettings
from pushreduce.settings.section import SettingsError

MANY_WORKERS, POINT_OF_MANY, MAX_MOMENTUM = 16, 0.65, 0.9
"""From so many workers on that point was more accurate than the paper's (experiments/screening), with that much
Nesterov momentum. Plain momentum and Adam, which do not look ahead, lose by it."""


@dataclass(frozen=True)
class LASGDSettings(WireSettings):
    """Locally Asynchronous SGD (used by `--algorithm lasgd` only)."""

    tau_max: int = 1
    """Local steps after which a worker waits for the all-reduce under way; 0: never wait (unbounded)."""
    elastic_alpha: float = 1.0
    """Share of the distance to the centre z that a worker moves at a synchronisation (equation 6)."""
    elastic_beta: float = 1.0
    """Share of the new mean in the centre z (equation 4); below 1 the centre remembers."""
    gradient_point: float | None = None
    """Where gradients are taken, between the newest mean (0) and the worker's own weights (1, as in the paper);
    default: 0.65 for 16 workers or more with Nesterov momentum up to 0.9, tau_max 1 and no elastic form, else 1."""

    INTERVALS: ClassVar = {
        "tau_max": "[0, inf)",
        "elastic_alpha": "(0, 1]",
        "elastic_beta": "(0, 1]",
        "gradient_point": "(0, 1]",
    }
    FORMER_DEFAULTS: ClassVar = {"gradient_point": 1.0}

    @property
    def is_elastic(self) -> bool:
        return (self.elastic_alpha, self.elastic_beta) != (1.0, 1.0)

    def point_for(self, num_workers: int, nesterov_momentum: float) -> float:
        """`gradient_point`, or its default in such a run; the momentum is 0 where it is of another kind."""
        if self.gradient_point is not None:
            return self.gradient_point
        is_as_measured = 0.0 < nesterov_momentum <= MAX_MOMENTUM and self.tau_max == 1 and not self.is_elastic
        return POINT_OF_MANY if is_as_measured and num_workers >= MANY_WORKERS else 1.0

    def check(self) -> None:
        if self.gradient_point not in (None, 1.0) and self.is_elastic:
            raise SettingsError(
                f"--gradient-point {self.gradient_point} is measured from the mean, to which the elastic form returns "
                "in part only: leave --elastic-alpha and --elastic-beta at 1"
            )
        if self.wire_dtype != "full" and self.is_elastic:
            raise SettingsError(
                f"--wire-dtype {self.wire_dtype} rounds the distance to the last mean, which the elastic form does not "
                "return to: leave --elastic-alpha and --elastic-beta at 1"
            )
