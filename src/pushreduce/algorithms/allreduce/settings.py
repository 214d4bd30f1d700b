"""The settings of synchronous all-reduce SGD (SGD-AR)."""

from __future__ import annotations

from dataclasses import dataclass, field

from pushreduce.algorithms.base.shared_settings import WireSettings
from pushreduce.compression.setting import SIXTEEN_BITS
from pushreduce.settings.section import SettingsError


@dataclass(frozen=True)
class AllReduceSettings(WireSettings):
    """Synchronous all-reduce SGD (`--algorithm allreduce`)."""

    without_residual: bool = field(default=False, kw_only=True)
    """Drops the errors of rounding to 16 bits, as DDP's hooks do. That takes no more memory than float32 gradients."""

    def check(self) -> None:
        super().check()
        if self.without_residual and self.chosen_compression.name not in SIXTEEN_BITS:
            raise SettingsError(
                "--without-residual needs a 16-bit format: give --compression bfloat16 or float16, or remove it"
            )
