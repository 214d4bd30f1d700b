"""Connects a host's ranks to each other and to those of other hosts, which all see only this host's one port."""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from pushreduce.communication.encrypted import streams
from pushreduce.communication.encrypted.messages import Lane
from pushreduce.communication.encrypted.network import EncryptedNetwork
from pushreduce.communication.interface.agent_messages import HEADER, OPENING, FromRank, Line, ToRank
from pushreduce.communication.interface.peer_messages import encode

_LANES: dict[int, Lane] = {Line.SHORT: "rounds", Line.LONG: "model"}
_BUFFER_BYTES = 4 << 20


class RankAddress(NamedTuple):
    """The address of one rank: its host, the start of the script to which it belongs, and its index there."""

    host: str
    attempt_id: str
    local_rank: int

    def address(self, line: int) -> str:
        return f"{self.attempt_id} {self.local_rank} {line}"


class Switchboard:
    """Serves the ranks of one start of the script, on a socket at `path`. Call its methods outside the event loop."""

    def __init__(self, network: EncryptedNetwork, path: str) -> None:
        self.attempt_id = secrets.token_hex(6)
        """A random ID of this start of the script, so that its ranks get no messages for an earlier one."""
        self.workers: Sequence[RankAddress] = ()
        """The addresses of all ranks of the worker group, in rank order."""
        self.inbox: deque[tuple[int, FromRank]] = deque()
        """The ranks' messages to the agent, with their local ranks."""
        self._network = network
        self._writers: dict[str, asyncio.StreamWriter] = {}
        self._early: defaultdict[str, list[bytes]] = defaultdict(list)
        """The messages to ranks that have yet to connect. Under `--ddp`, they start after the rendezvous."""
        self._tasks: list[asyncio.Task[None]] = []
        self._server = streams.run(asyncio.start_unix_server(self._accept, path, limit=_BUFFER_BYTES))
        network.deliver = self._deliver

    def tell(self, local_rank: int, message: ToRank) -> None:
        address = self._own_address(local_rank, Line.CONTROL)
        streams.event_loop().call_soon_threadsafe(self._deliver, address, encode(message))

    def close(self) -> None:
        async def end() -> None:
            self._server.close()
            for task in self._tasks:
                task.cancel()
            for writer in self._writers.values():
                writer.transport.abort()
            self._network.blank_channels()

        streams.run(end())

    def _own_address(self, local_rank: int, line: int) -> str:
        return RankAddress(self._network.name, self.attempt_id, local_rank).address(int(line))

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.append(self._network.spawn(self._serve(reader, writer)))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):  # The agent sees the process exit.
            local_rank, line = OPENING.unpack(await reader.readexactly(OPENING.size))
            address = self._own_address(local_rank, line)
            self._writers.setdefault(address, writer)
            writer.write(HEADER.pack(0, 0))  # The rank waits for this sign that it is connected.
            for data in self._early.pop(address, ()):
                self._deliver(address, data)
            while True:
                to, length = HEADER.unpack(await reader.readexactly(HEADER.size))
                data = await reader.readexactly(length)
                if line == Line.CONTROL:
                    self.inbox.append((local_rank, msgspec.msgpack.decode(data, type=FromRank)))
                    self._network.news.set()
                elif (worker := self.workers[to]).host == self._network.name:
                    self._deliver(worker.address(line), data)
                else:
                    await self._network.channel_to(worker.host, _LANES[line]).send(worker.address(line), data)

    def _deliver(self, address: str, data: bytes) -> None:
        writer = self._writers.get(address)
        if writer is None and address.startswith(self.attempt_id):
            self._early[address].append(data)
        elif writer is not None and not writer.is_closing():
            writer.write(HEADER.pack(0, len(data)) + data)
