"""The settings of Local SGD and its relatives."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from pushreduce.algorithms.base.shared_settings import WireSettings
from pushreduce.settings.section import OnlyWith, SettingsError


@dataclass(frozen=True)
class LocalSGDSettings(WireSettings):
    """Local SGD, SlowMo, DiLoCo, CO2 (used by `--algorithm localsgd` only)."""

    local_steps: int = 8
    """H, a block: local steps between two averages of the same weights."""
    averaged_steps: int = 0
    """First steps with averaged gradients instead, as SGD-AR's (post-local SGD)."""
    outer: Literal["none", "slowmo", "nesterov"] = "none"
    """What is done with the mean: taken as it is; SlowMo's step with momentum; DiLoCo's with Nesterov momentum."""
    outer_lr: float = 1.0
    """Of the outer step (SlowMo's alpha; DiLoCo takes 0.7)."""
    outer_momentum: float = 0.5
    """Of the outer step (SlowMo's beta; DiLoCo takes 0.9)."""
    delay_steps: int = 0
    """Local steps while an average is under way, before it is waited for; 0: wait at once; H: a block (CO2)."""
    num_fragments: int = 1
    """Parts of the model that are averaged one after another within a block, so that the network is evenly used."""

    INTERVALS: ClassVar = {
        "local_steps": "[1, inf)",
        "averaged_steps": "[0, inf)",
        "outer_lr": "(0, inf)",
        "outer_momentum": "[0, 1)",
        "delay_steps": "[0, inf)",
        "num_fragments": "[1, inf)",
    }
    ONLY_WITH = (OnlyWith(("outer_lr", "outer_momentum"), "outer", ("slowmo", "nesterov")),)

    def check(self) -> None:
        if self.delay_steps > self.local_steps:
            raise SettingsError(
                f"--delay-steps is {self.delay_steps}: an average is waited for before the next one of the same "
                f"weights is sent, so take at most --local-steps, {self.local_steps}"
            )
        if self.num_fragments > self.local_steps:
            raise SettingsError(
                f"--num-fragments is {self.num_fragments}: every fragment is sent at another step of a block, so "
                f"take at most --local-steps, {self.local_steps}"
            )
