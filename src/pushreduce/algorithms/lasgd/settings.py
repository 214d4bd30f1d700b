"""The settings of LASGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from pushreduce.algorithms.base.shared_settings import STALENESS, WireSettings
from pushreduce.compression.setting import SIXTEEN_BITS
from pushreduce.settings.section import Alias, SettingsError, SharedName

MANY_WORKERS, POINT_OF_MANY, MAX_MOMENTUM = 16, 0.65, 0.9
"""With at least MANY_WORKERS workers and Nesterov momentum up to MAX_MOMENTUM, the gradient point defaults to
POINT_OF_MANY. On a quadratic, it allows a higher learning rate than the paper's point, but only with such momentum.
"""


@dataclass(frozen=True)
class LASGDSettings(WireSettings):
    """LASGD, Locally Asynchronous SGD (`--algorithm lasgd`)."""

    tau_max: int = 1
    """The number of local steps after which a worker waits for the all-reduce in flight. From 1 on, it is the paper's
    name for --staleness. Only 0 differs: with --tau-max 0, a worker never waits and the staleness is unbounded.
    """
    elastic_alpha: float = 1.0
    """The fraction of its distance to the centre z that a worker moves when it synchronises (equation 6)."""
    elastic_beta: float = 1.0
    """The weight of the new mean in the centre z (equation 4). Below 1, the centre is a moving average."""
    gradient_point: float | None = None
    """The point at which gradients are taken, between the newest mean (0) and the worker's own weights (1, as in the
    paper). The default is 0.65 for 16 or more workers with Nesterov momentum up to 0.9, --tau-max 1 and no elastic
    form. Otherwise it is 1.
    """

    ALIASES = (
        Alias(
            STALENESS,
            "tau_max",
            note="It must be at least 1, because --tau-max 0 means that a worker never waits.",
        ),
    )
    INTERVALS: ClassVar[dict[str, str]] = {
        "tau_max": "[0, inf)",
        "elastic_alpha": "(0, 1]",
        "elastic_beta": "(0, 1]",
        "gradient_point": "(0, 1]",
    }
    FORMER_DEFAULTS: ClassVar[dict[str, object]] = {"gradient_point": 1.0}

    @property
    def drain_gives_consensus(self) -> bool:
        return not self.is_elastic

    @property
    def is_elastic(self) -> bool:
        return (self.elastic_alpha, self.elastic_beta) != (1.0, 1.0)

    @property
    def keeps_residual(self) -> bool:
        """Whether the residual outlives `finish()`. With 16 bits, an exact drain costs only one more message."""
        return self.is_compressed and self.chosen_compression.name not in SIXTEEN_BITS

    def point_for(self, num_workers: int, nesterov_momentum: float) -> float:
        """Returns `gradient_point`, or its default for such a run. Pass 0 unless the momentum is Nesterov's."""
        if self.gradient_point is not None:
            return self.gradient_point
        is_suited = 0.0 < nesterov_momentum <= MAX_MOMENTUM and self.tau_max == 1 and not self.is_elastic
        return POINT_OF_MANY if is_suited and num_workers >= MANY_WORKERS else 1.0

    @classmethod
    def check_alias(cls, shared: SharedName, value: Any) -> None:
        if value < 1:  # A staleness of 0 means synchronous, but a tau_max of 0 means unbounded.
            raise SettingsError(
                f"--staleness is {value}, but LASGD always overlaps its all-reduce with a step: give 1 or more, "
                "choose a synchronous algorithm, or use --tau-max 0 for unbounded staleness"
            )

    def check(self) -> None:
        super().check()
        if self.gradient_point not in (None, 1.0) and self.is_elastic:
            raise SettingsError(
                f"--gradient-point {self.gradient_point} is measured from the mean, but the elastic form moves only "
                "part of the way to the mean: leave --elastic-alpha and --elastic-beta at 1"
            )
        if self.is_compressed and self.is_elastic:
            raise SettingsError(
                f"{next(iter(self._compressions_given()))} compresses the distance to the last mean, but the elastic "
                "form does not return to that mean: leave --elastic-alpha and --elastic-beta at 1"
            )
