"""The settings of the parameter server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.algorithms.base.shared_settings import STALENESS
from pushreduce.settings.section import Alias, Section


@dataclass(frozen=True)
class ParameterServerSettings(Section):
    """Asynchronous SGD with a parameter server (`--algorithm parameter-server`)."""

    servers: int | None = None
    """The number of ranks that each serve a shard of the parameters in addition to training. By default all ranks do.
    """
    push_steps: int = 1
    """A worker waits for its push, and the pull that comes with it, after this many steps."""
    staleness_bound: int | None = None
    """The number of steps that a worker may be ahead of the slowest one (stale-synchronous parallel). By default there
    is no bound.
    """

    ALIASES = (Alias(STALENESS, "push_steps", hides_setting=True),)
    INTERVALS: ClassVar[dict[str, str]] = {
        "servers": "[1, inf)",
        "push_steps": "[0, inf)",
        "staleness_bound": "[0, inf)",
    }
