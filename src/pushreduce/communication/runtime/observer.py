"""The `Observer` of real ranks, whose messages share the network with the algorithm's."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from pushreduce.communication.interface.communicator import Communicator, Observer, Work
from pushreduce.communication.interface.handles import Handle


class RealObserver(Observer):
    """One rank's end of the channel. The constructor is collective."""

    def __init__(self, communicator: Communicator) -> None:
        super().__init__(communicator)
        self._channel = communicator.open_byte_channel() if communicator.size > 1 else None

    def average_async(self, buffer: torch.Tensor, name: str) -> Handle:
        return self._communicator.average_async(buffer, f"observer.{name}", out=buffer)

    def report(self, value: Any) -> None:
        message = self._communicator.serialise(value)
        if self._channel is None or self._communicator.rank == 0:
            self._arrived.append((0, message))
        else:
            self._channel.send(0, message)

    def has_reports(self) -> bool:
        if self._channel is not None:
            self._arrived += self._channel.receive()
        return super().has_reports()

    def complete(self, work: Work) -> None:
        def holds(condition: Callable[[], bool]) -> bool:
            self.has_reports()
            return condition()

        for condition in work:
            self._communicator.wait_until(partial(holds, condition))
