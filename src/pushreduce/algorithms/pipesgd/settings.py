"""The settings of Pipe-SGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.settings.section import Section, SettingsError


@dataclass(frozen=True)
class PipeSGDSettings(Section):
    """Pipe-SGD (used by `--algorithm pipesgd` only)."""

    pipeline_steps: int = 1
    """K: a mean gradient is applied so many steps after it was taken, and waited for then."""
    damped_rank: int = 4
    """In so many of the largest directions of each matrix an update is shortened, where late gradients would overshoot;
    0: in none, as in the paper."""
    damped_share: float = 0.1
    """What is left of an update in those directions."""
    sent_rank: int | None = None
    """Send of each gradient two factors of this rank, and keep the rest for the next step: for networks on which an
    all-reduce takes longer than a step; default: send all."""

    INTERVALS: ClassVar = {
        "pipeline_steps": "[1, inf)",
        "damped_rank": "[0, inf)",
        "damped_share": "(0, 1)",
        "sent_rank": "[1, inf)",
    }

    def check(self) -> None:
        if self.damped_rank == 0 and self.damped_share != PipeSGDSettings.damped_share:
            raise SettingsError(
                f"--damped-share has no effect with --damped-rank 0: leave it at {PipeSGDSettings.damped_share}"
            )
