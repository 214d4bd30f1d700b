"""The settings of emulated computation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.settings.section import Section, SettingsError


@dataclass(frozen=True)
class EmulationSettings(Section):
    """Emulated computation, for trying out a cluster as if the model were larger or the machine slower."""

    emulated_step_seconds: float = 0.0
    """Sleep so that a step's computation takes this many seconds on average, a third in the forward pass and the rest
    in the backward pass. With 0, a step takes its real time.
    """
    emulated_jitter: float = 0.0
    """The standard deviation of that time relative to its mean. Each step of each rank draws from a lognormal."""
    emulated_rank_slowness: tuple[float, ...] | None = None
    """One factor on that time per rank. With "1 1 1 2", the last rank takes twice as long. The default is 1 for all."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "emulated_step_seconds": "[0, 1e6]",
        "emulated_jitter": "[0, 10]",
        "emulated_rank_slowness": "(0, 1e6]",
    }

    def check(self) -> None:
        if self.emulated_step_seconds == 0 and self != EmulationSettings():
            raise SettingsError(
                "--emulated-jitter and --emulated-rank-slowness need --emulated-step-seconds above 0"
            )
