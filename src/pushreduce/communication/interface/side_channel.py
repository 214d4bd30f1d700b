"""Channels for messages that do not queue behind an algorithm's transfers.

The side channel carries a user's own collective calls, such as averaging a metric. It also lets a rank see why the
others have not arrived yet: every rank publishes a small status, which the others can read without its cooperation.

The byte channel carries point-to-point messages for background work, such as copying checkpoints to other hosts.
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
        """Returns whether `result` may be called. It never blocks, so a predicate of `wait_until` may call it."""

    def result(self) -> list[bytes]:
        """Returns every rank's header, in rank order."""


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
        """Makes the result of `status()` visible to the other ranks from this call on. Call it only once.

        Args:
            status: returns a small picklable value. It may be called from another thread at any time.
            in_background: is called regularly from another thread, if the backend has threads. It returns the number of
                seconds for which that thread may sleep.
        """

    @abstractmethod
    def statuses(self) -> dict[int, Any]:
        """Returns the latest known status of each other rank that has published one. It may be out of date."""


class ByteChannel(ABC):
    """One rank's end of a channel that is independent of all other communication.

    No method blocks, and any one thread at a time may use the channel. The messages from one rank to another arrive in
    the order in which they were sent. The channel has no flow control, so a sender must limit the data in flight, for
    example by waiting for acknowledgements. It lasts until the process exits, when unread messages are dropped.
    """

    @abstractmethod
    def send(self, to: int, message: bytes) -> None:
        """Starts sending a message of at most a few megabytes to another rank."""

    @abstractmethod
    def receive(self) -> list[tuple[int, bytes]]:
        """Returns the messages that have arrived since the last call, each with its sender.

        Messages may advance in either direction only during this call, so call it regularly while any are in flight.
        """
