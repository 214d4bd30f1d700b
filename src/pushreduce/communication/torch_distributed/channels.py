"""The side channel and the byte channel of the torch.distributed backend."""

from __future__ import annotations

from collections import deque

from pushreduce.communication.interface.byte_channel import ByteChannel
from pushreduce.communication.runtime.status_channel import StatusChannel
from pushreduce.communication.torch_distributed.links import Links
from pushreduce.communication.torch_distributed.ranks import Gathering, Ranks


class TorchSideChannel(StatusChannel):
    """A `SideChannel` over the links for small messages."""

    def gather_async(self, header: bytes) -> Gathering:
        gathering: Gathering = self._ranks.gather_async(header)
        return gathering


class TorchByteChannel(ByteChannel):
    """A `ByteChannel` with connections of its own, so that small messages do not wait behind its long ones."""

    def __init__(self, ranks: Ranks) -> None:
        self._inbox: deque[tuple[int, bytes]] = deque()
        self._links = Links(ranks.new_gloo_group(), lambda *message: self._inbox.append(message))

    def send(self, to: int, message: bytes) -> None:
        self._links.send(to, message)

    def receive(self) -> list[tuple[int, bytes]]:
        return [self._inbox.popleft() for _ in range(len(self._inbox))]
