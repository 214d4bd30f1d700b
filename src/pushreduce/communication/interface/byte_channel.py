"""Point-to-point messages of bytes for background work, such as copying checkpoints to other hosts."""

from __future__ import annotations

from abc import ABC, abstractmethod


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
