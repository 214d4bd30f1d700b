"""The settings of AD-PSGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.algorithms.base.shared_settings import STALENESS
from pushreduce.settings.section import Alias, Section


@dataclass(frozen=True)
class ADPSGDSettings(Section):
    """AD-PSGD (`--algorithm adpsgd`)."""

    exchange_steps: int = 1
    """A worker waits for the exchange with its partner after this many steps."""

    ALIASES = (Alias(STALENESS, "exchange_steps", hides_setting=True),)
    INTERVALS: ClassVar[dict[str, str]] = {"exchange_steps": "[0, inf)"}
