"""Small messages between ranks that do not queue behind an algorithm's transfers.

A user's own collective calls, such as the mean of a metric, use it. It also lets a rank see why the others have not
arrived yet: every rank publishes a small status, which the others can read without its cooperation.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Protocol

MAX_HEADER_BYTES = 1024


class Gathering(Protocol):
    """An all-gather in flight."""

    def done(self) -> bool:
        """Whether `result` may be called. This never blocks, so a predicate of `wait_until` may call it."""

    def result(self) -> list[bytes]:
        """Every rank's header, in rank order."""


class SideChannel(ABC):
    """One rank's end of the channel."""

    is_instant: bool = False
    """Whether other ranks read the status directly, so that publishing it costs no messages."""
    time_limit_seconds: float = math.inf
    """How long a rank waits for others that show no progress."""
    time_limit_setting: str = ""
    """The environment variable that sets that limit."""

    @abstractmethod
    def gather_async(self, header: bytes) -> Gathering:
        """Starts an all-gather of at most `MAX_HEADER_BYTES` per rank. Calls are matched by order."""

    @abstractmethod
    def publish(self, status: Callable[[], Any], in_background: Callable[[], float]) -> None:
        """From now on, other ranks see what `status()` returns. Call it once.

        Args:
            status: returns a small picklable value. It may be called from another thread, at any time.
            in_background: is called regularly from another thread, on clusters that have threads. It
                returns how many seconds that thread may sleep.
        """

    @abstractmethod
    def statuses(self) -> dict[int, Any]:
        """The latest known status of every other rank that has published one. A status may be out of date."""
