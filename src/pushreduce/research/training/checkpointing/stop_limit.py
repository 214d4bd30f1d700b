"""Finds how long a stopping run has for its last checkpoint, and warns in advance if that is too short."""

from __future__ import annotations

import logging
import math
import os
import re

from pushreduce.communication.runtime.launch import is_torchrun
from pushreduce.research.training import launchers

logger = logging.getLogger(__name__)

_TORCHRUN_SECONDS = 30.0
"""The time between torchrun's signal and its SIGKILL. It is fixed for restarts, and in older versions of torch."""
_SAVE_OFTEN = "rely on regular checkpoints (--checkpoint-every-minutes)"


class StopLimit:
    """The shorter of `--grace-seconds` and the time after which this host's launcher kills a rank that it signalled."""

    def __init__(self, grace_seconds: float) -> None:
        self._grace_seconds = grace_seconds
        self._launcher_seconds, self._remedy = _torchrun_limit() if is_torchrun() else (math.inf, "")
        self.seconds = min(grace_seconds, self._launcher_seconds)
        self._has_warned = False

    def check_grace(self) -> None:
        """Warns if the launcher does not wait for as long as the user has asked."""
        if self.seconds < self._grace_seconds:
            logger.warning(
                "warning: --grace-seconds is %g, but %s", self._grace_seconds, self._explain_kill()
            )

    def check_checkpoint(self, seconds: float) -> None:
        """Warns once if a regular checkpoint has taken longer than the one after a signal may."""
        if seconds <= self.seconds or self._has_warned:
            return
        self._has_warned = True
        causes = []
        if seconds > self._grace_seconds:
            causes.append(f"--grace-seconds is {self._grace_seconds:g}: raise it")
        if seconds > self._launcher_seconds:
            causes.append(self._explain_kill())
        logger.warning(
            "warning: a checkpoint took %.1f s, which is too long to save one after a signal, because %s",
            seconds,
            "; also, ".join(causes),
        )

    def _explain_kill(self) -> str:
        return f"torchrun kills the ranks {self._launcher_seconds:g} s after it signals them: {self._remedy}"


def _torchrun_limit() -> tuple[float, str]:
    """Returns torchrun's limit in seconds, and what a user can do if it is too short."""
    from torch.distributed.launcher.api import LaunchConfig

    if not hasattr(LaunchConfig, "shutdown_timeout"):
        return _TORCHRUN_SECONDS, f"upgrade torch for its --shutdown-timeout, or {_SAVE_OFTEN}"
    given = _torchrun_option("shutdown_timeout") or os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT")
    seconds = float(given or _TORCHRUN_SECONDS)
    is_elastic = len(set(_torchrun_option("nnodes").split(":"))) > 1
    if is_elastic and seconds >= _TORCHRUN_SECONDS:
        return _TORCHRUN_SECONDS, f"its --shutdown-timeout does not apply when a host joins, so {_SAVE_OFTEN}"
    return seconds, "raise torchrun's --shutdown-timeout on every host"


def _torchrun_option(name: str) -> str:
    """Returns a number or a range that torchrun has from its command line or its environment, or ""."""
    line = " ".join(launchers.torchrun_process()[1]).replace("-", "_")
    found: list[str] = re.findall(rf" __{name}[= ]([\d:]+)", line)
    return found[-1] if found else os.environ.get(f"PET_{name.upper()}", "")
