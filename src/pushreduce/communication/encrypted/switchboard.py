"""Connects a host's ranks to each other and to those of other hosts, which all see only this host's one port."""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import msgspec

from pushreduce.communication.encrypted import streams
from pushreduce.communication.encrypted.messages import Lane
from pushreduce.communication.encrypted.network import EncryptedNetwork
from pushreduce.communication.encrypted.reliable import Channel
from pushreduce.communication.interface.agent_messages import (
    HEADER,
    OPENING,
    SEND_BUFFER_BYTES,
    FromRank,
    Line,
    ToRank,
)
from pushreduce.communication.interface.peer_messages import encode

_LANES: dict[int, Lane] = {Line.SHORT: "rounds", Line.LONG: "model"}
_AGENT = "agent"
_JOINED_BYTES = 1 << 16
"""Up to this size, copying a message behind its header is cheaper than a second system call."""
_REUSED_BYTES = 30 << 20

_Reader = Generator[bytearray]
"""A generator that yields empty buffers, and is resumed once a connection has filled the last one."""


class RankAddress(NamedTuple):
    """The address of one rank: its host, the start of the script to which it belongs, and its index there."""

    host: str
    attempt_id: str
    local_rank: int

    def address(self, line: int) -> str:
        return f"{self.attempt_id} {self.local_rank} {line}"


class _RankConnection(asyncio.BufferedProtocol):
    """Reads a rank's connection straight into the buffers of a reader. asyncio's streams would copy it all."""

    def __init__(
        self, serve: Callable[[asyncio.Transport], _Reader], give_up: Callable[[Exception], None]
    ) -> None:
        self._serve = serve
        self._give_up = give_up

    def connection_made(self, transport: Any) -> None:
        with suppress(OSError):  # Some systems refuse options once the other end has left.
            transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES
            )
        self._reader = self._serve(transport)
        self._empty = memoryview(next(self._reader))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._empty

    def buffer_updated(self, nbytes: int) -> None:
        self._empty = self._empty[nbytes:]
        while not self._empty:
            self._empty = memoryview(next(self._reader))

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and not isinstance(exc, OSError):  # The agent sees a process exit by itself.
            self._give_up(exc)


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
        self._agent_address = f"{self.attempt_id} {_AGENT} "
        self._receive_letter: Callable[[int, bytes], None] | None = None
        self._writers: dict[str, asyncio.Transport] = {}
        self._transports: list[asyncio.Transport] = []
        self._early: defaultdict[str, list[bytes | bytearray | memoryview]] = defaultdict(list)
        """The messages to ranks that have yet to connect. Under `--ddp`, they start after the rendezvous."""
        accept = partial(_RankConnection, self._serve, network.give_up)
        self._server = streams.run(streams.event_loop().create_unix_server(accept, path))
        network.deliver = self._deliver
        # glibc keeps freed memory for reuse only after it has seen a block of this size go. Until then, it hands the
        # messages' memory back to the system, and pays a page fault for every 4 KiB of the next ones.
        bytes(_REUSED_BYTES)

    def tell(self, local_rank: int, message: ToRank) -> None:
        address = self._own_address(local_rank, Line.CONTROL)
        streams.event_loop().call_soon_threadsafe(self._deliver, address, encode(message))

    def post(self, host: str, attempt_id: str, sender: int, letter: bytes) -> None:
        """Sends a letter about files to another host's agent. `sender` is this host's position in the worker group."""

        def send() -> None:
            self._network.channel_to(host, "files").send(f"{attempt_id} {_AGENT} {sender}", letter)

        streams.event_loop().call_soon_threadsafe(send)

    def open_post(self, receive: Callable[[int, bytes], None]) -> None:
        """Passes the other agents' letters on with their senders, beginning with those that have come already."""

        async def begin() -> None:
            self._receive_letter = receive
            for address in [address for address in self._early if address.startswith(self._agent_address)]:
                for letter in self._early.pop(address):
                    self._deliver(address, letter)

        streams.run(begin())

    def close(self) -> None:
        async def end() -> None:
            self._server.close()
            for transport in self._transports:
                transport.abort()
            self._network.blank_channels()

        streams.run(end())

    def _own_address(self, local_rank: int, line: int) -> str:
        return RankAddress(self._network.name, self.attempt_id, local_rank).address(int(line))

    def _serve(self, transport: asyncio.Transport) -> _Reader:
        """Passes on the messages of one connection."""
        self._transports.append(transport)
        yield (opening := bytearray(OPENING.size))
        local_rank, line = OPENING.unpack(opening)
        address = self._own_address(local_rank, line)
        self._writers.setdefault(address, transport)
        transport.write(HEADER.pack(0, 0))  # The rank waits for this sign that it is connected.
        for message in self._early.pop(address, ()):
            self._deliver(address, message)
        while True:
            yield (header := bytearray(HEADER.size))
            to, length = HEADER.unpack(header)
            yield (data := bytearray(length))
            if line == Line.CONTROL:
                self.inbox.append((local_rank, msgspec.msgpack.decode(data, type=FromRank)))
                self._network.news.set()
            elif (worker := self.workers[to]).host == self._network.name:
                self._deliver(worker.address(line), data)
            else:
                channel = self._network.channel_to(worker.host, _LANES[line])
                channel.send(worker.address(line), data)
                if channel.is_full:
                    transport.pause_reading()
                    self._network.spawn(_resume_with_room(transport, channel))

    def _deliver(self, address: str, data: bytes | bytearray | memoryview) -> None:
        writer = self._writers.get(address)
        if writer is None and self._receive_letter and address.startswith(self._agent_address):
            self._receive_letter(int(address.removeprefix(self._agent_address)), bytes(data))
        elif writer is None and address.startswith(self.attempt_id):
            self._early[address].append(data)
        elif writer is not None and not writer.is_closing():
            header = HEADER.pack(0, len(data))
            if len(data) <= _JOINED_BYTES:
                writer.write(header + data)
            else:
                writer.write(header)
                writer.write(memoryview(data))


async def _resume_with_room(transport: asyncio.Transport, channel: Channel) -> None:
    await channel.wait_for_room()
    transport.resume_reading()
