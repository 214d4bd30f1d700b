"""Exchanges of CPU tensors between all ranks, as point-to-point messages that are matched by name.

Horovod runs one operation at a time and spends several round trips on each. Here any number of messages can be in
flight, so a pipeline of chunks fills the link at any distance.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections import deque
from collections.abc import Callable, Sequence

import torch

from pushreduce.communication.mpi.byte_channel import MPIByteChannel

_KEY_BYTES = 16


class NamedMessages:
    """One rank's end of the exchanges. Only one thread may use it."""

    def __init__(self, channel: MPIByteChannel, rank: int, size: int) -> None:
        self._channel = channel
        # Each rank starts with a different receiver, so that they do not all send to the same one at once.
        self._peers = [(rank + distance) % size for distance in range(1, size)]
        self._arrived: dict[tuple[int, bytes], deque[bytearray]] = {}
        self.last_arrival = -math.inf
        """The `time.perf_counter()` at which the latest message arrived."""

    def poll(self) -> bool:
        """Advances the messages in flight, and returns whether any have arrived."""
        messages = self._channel.receive_buffers()
        for sender, message in messages:
            self._arrived.setdefault((sender, bytes(message[:_KEY_BYTES])), deque()).append(message)
            self.last_arrival = time.perf_counter()
        return bool(messages)

    def send(self, name: str, rows: Sequence[torch.Tensor]) -> Callable[[], bool]:
        """Sends a copy of `rows[j]` to each other rank j. The result tells whether theirs have all arrived."""
        key = _key(name)
        for peer in self._peers:
            self._channel.send(peer, b"".join([key, rows[peer].numpy().data]))
        return lambda: all((peer, key) in self._arrived for peer in self._peers)

    def receive(self, name: str, rows: torch.Tensor) -> list[int]:
        """Copies the message of each other rank j to `rows[j]`, and returns the ranks whose message does not fit."""
        key, misfits = _key(name), []
        for peer in self._peers:
            waiting = self._arrived[peer, key]
            message = torch.frombuffer(waiting.popleft(), dtype=torch.uint8)[_KEY_BYTES:]
            if not waiting:
                del self._arrived[peer, key]
            if len(message) == len(rows[peer]):
                rows[peer].copy_(message)
            else:
                misfits.append(peer)
        return misfits


def _key(name: str) -> bytes:
    return hashlib.blake2b(name.encode(), digest_size=_KEY_BYTES).digest()
