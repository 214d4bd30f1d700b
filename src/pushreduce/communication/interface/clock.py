"""The clocks of a cluster. This module imports no torch, so that the agent of `pushreduce run` starts quickly."""

from __future__ import annotations

import sys
import time
from typing import Protocol

FORWARD_SHARE = 1 / 3
"""The fraction of an emulated or simulated step that passes before the first gradient is ready."""
# Some builds of Python, such as conda-forge's 3.11.7, lack the name time.CLOCK_BOOTTIME.
_LINUX_CLOCK_BOOTTIME = 7


def seconds_since_boot() -> float:
    """Returns the machine's uptime. Unlike time.monotonic(), it includes the time spent suspended."""
    # On macOS, the monotonic clock runs on during a suspension.
    return time.clock_gettime(_LINUX_CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC)


class Clock(Protocol):
    """The cluster's time, which is real or virtual. Every recorded duration comes from this clock."""

    def now(self) -> float:
        """Returns monotonic time, in seconds since an arbitrary start."""

    def sleep(self, seconds: float) -> None:
        """Lets time pass without using the CPU. Emulated and simulated computation use this."""


class WallClock:
    """The machine's monotonic clock."""

    def now(self) -> float:
        return time.perf_counter()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)
