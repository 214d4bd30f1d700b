"""The settings of partial all-reduce."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.algorithms.base.shared_settings import STALENESS
from pushreduce.settings.section import Alias, Section


@dataclass(frozen=True)
class PReduceSettings(Section):
    """Partial all-reduce (`--algorithm preduce`)."""

    group_size: int = 2
    """P, the size of a group. Any P workers that are ready average with each other."""
    group_steps: int = 1
    """A worker waits for its group after this many steps."""

    ALIASES = (Alias(STALENESS, "group_steps", hides_setting=True),)
    INTERVALS: ClassVar[dict[str, str]] = {"group_size": "[2, inf)", "group_steps": "[0, inf)"}
