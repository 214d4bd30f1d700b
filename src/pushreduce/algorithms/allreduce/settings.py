"""The settings of synchronous all-reduce SGD (SGD-AR)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from pushreduce.algorithms.base.shared_settings import WireSettings
from pushreduce.compression.setting import SIXTEEN_BITS
from pushreduce.settings.section import SettingsError


@dataclass(frozen=True)
class AllReduceSettings(WireSettings):
    """Synchronous all-reduce SGD (`--algorithm allreduce`)."""

    without_residual: bool = field(default=False, kw_only=True)
    """Drops the errors of rounding to 16 bits, as DDP's hooks do. That takes no more memory than float32 gradients."""

    SENDS_BUCKETS: ClassVar[bool] = True

    def check(self) -> None:
        super().check()
        compression = self.chosen_compression
        if self.without_residual and not (compression.is_auto or compression.name in SIXTEEN_BITS):
            raise SettingsError(
                "--without-residual needs a 16-bit format: give --compression bfloat16, float16 or auto, or remove it"
            )
