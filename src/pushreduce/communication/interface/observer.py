"""The channel through which the ranks of a run pool its figures, without waiting for each other."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch

    from pushreduce.communication.interface.communicator import Communicator, Handle

Work = Iterator[Callable[[], bool]]
"""A generator that yields wherever it has to wait. It may be resumed once the condition that it has yielded holds."""


class Observer:
    """One rank's end of the channel. The constructor is collective.

    On real ranks, its messages share the network with the algorithm's. The simulator has a subclass whose messages
    take no time.
    """

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._channel = communicator.open_byte_channel() if communicator.size > 1 else None
        self._arrived: list[tuple[int, bytes]] = []

    def average_async(self, buffer: torch.Tensor, name: str) -> Handle:
        """Starts to replace `buffer` by its mean over all ranks. Each name is used once."""
        return self._communicator.average_async(buffer, f"observer.{name}", out=buffer)

    def report(self, value: Any) -> None:
        """Sends plain data to rank 0. The reports of one rank arrive in order."""
        message = self._communicator.serialise(value)
        if self._channel is None or self._communicator.rank == 0:
            self._arrived.append((0, message))
        else:
            self._channel.send(0, message)

    def has_reports(self) -> bool:
        """Returns whether `take_reports` has anything. All ranks call it regularly, because that moves the messages."""
        if self._channel is not None:
            self._arrived += self._channel.receive()
        return bool(self._arrived)

    def take_reports(self) -> list[tuple[int, Any]]:
        """Returns the reports that have arrived, each with its sender."""
        arrived = self._arrived.copy()
        self._arrived.clear()
        return [(rank, self._communicator.deserialise(message)) for rank, message in arrived]

    def complete(self, work: Work) -> None:
        """Runs this rank's work to its end. It is collective."""

        def holds(condition: Callable[[], bool]) -> bool:
            self.has_reports()
            return condition()

        for condition in work:
            self._communicator.wait_until(partial(holds, condition))
