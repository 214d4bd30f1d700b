"""The settings of PowerSGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from pushreduce.algorithms.base.shared_settings import COMPRESSION_RANK, RESIDUAL
from pushreduce.settings.section import Alias, Section


@dataclass(frozen=True)
class PowerSGDSettings(Section):
    """PowerSGD (`--algorithm powersgd`)."""

    matrix_rank: int = 4
    """The approximation of the mean gradient, of rank r, is applied at once. A larger rank is closer to all-reduce SGD
    and waits longer.
    """
    gradient_rest: Literal["late", "feedback"] = "late"
    """"late" averages the whole residual during the next step and applies it then. "feedback" is the paper's error
    feedback, in which each worker adds its residual to its next gradient, so that little is sent.
    """

    ALIASES = (
        Alias(COMPRESSION_RANK, "matrix_rank", hides_setting=True),
        Alias(RESIDUAL, "gradient_rest", hides_setting=True),
    )
    INTERVALS: ClassVar[dict[str, str]] = {"matrix_rank": "[1, inf)"}
