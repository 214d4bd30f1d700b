"""Process groups whose messages go through the host's agent. They have those methods of gloo's that the backend uses.

Unlike with gloo, a message leaves without waiting for its receiver, which keeps it until it is asked for.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import queue
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch

from pushreduce.communication.interface.agent_messages import Line, RendezvousInfo
from pushreduce.communication.runtime.agent import Connection
from pushreduce.communication.torch_distributed import exit_gate
from pushreduce.communication.torch_distributed.groups import gloo_groups
from pushreduce.communication.torch_distributed.links import LINKS_GROUP

_PIECE = struct.Struct("<12sQQ")
"""A piece begins with its stream, the number of its message in that stream, and that message's length."""
_PIECE_BYTES = 1 << 18
"""A relay passes on only whole pieces, so long ones would leave its second link idle."""
_LONGEST_PIECE_BYTES = 1 << 21
_PIECES_PER_SECOND, _PIECES_PER_MESSAGE = 128, 8
"""Pieces grow where there would be more of them than this, because each costs the agents a millisecond of CPU time."""
_SHORT_TENSOR_BYTES = 1 << 13
_SHORT_OBJECT_BYTES = 1 << 16
"""All ranks wait for objects such as a trainer's logged values, so these must not queue behind the gradients."""
_BROADCAST_TAG = -1


class _Work(NamedTuple):
    complete: Callable[[], object]

    def wait(self, _timeout: object = None) -> None:
        self.complete()


class _Latch:
    """A `threading.Event` that is set once. It needs no condition, whose many objects would start the collector."""

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        self._lock.release()

    def wait(self) -> None:
        # Callers then take this for a wait inside gloo, but it cannot crash an exiting process.
        if gloo_groups:
            exit_gate.leave()
        with self._lock:
            pass


class _Arrival:
    """A message that has begun to arrive or has been asked for."""

    def __init__(self) -> None:
        self.target: memoryview | None = None
        """The receiver's memory, once it has asked for the message."""
        self.early_pieces: list[tuple[int, memoryview]] = []
        """The pieces that could not go straight to the target, each with its offset."""
        self.num_bytes = 0
        self.is_complete = _Latch()


class AgentGroups:
    """Takes the place of `Groups`. If the agent ends, transfers never complete, and the rank is interrupted."""

    def __init__(self, rendezvous: RendezvousInfo, connections: dict[Line, Connection]) -> None:
        self.rendezvous = rendezvous
        self.bytes_to_other_hosts = 0
        self._connections = connections
        self._lock = threading.RLock()
        self._numbers: defaultdict[bytes, Iterator[int]] = defaultdict(itertools.count)
        self._arrivals: defaultdict[tuple[bytes, int], _Arrival] = defaultdict(_Arrival)
        self._long: queue.SimpleQueue[tuple[Callable[[int], None], int]] = queue.SimpleQueue()
        """For each long message, what writes it in pieces of a given size, and the bytes that leave this host."""
        threading.Thread(target=self._send_long_messages, name="to the agent", daemon=True).start()
        for connection in connections.values():
            threading.Thread(
                target=self._collect, args=(connection,), name="from the agent", daemon=True
            ).start()

    def gloo(self, name: str, members: Sequence[int]) -> AgentGroup:
        return AgentGroup(self, name, members)

    def nccl(self, name: str, members: Sequence[int], device: torch.device) -> None:
        """Returns None instead of a group, because NCCL would open ports of its own, without encryption."""

    def _next_in(self, topic: str, sender: int, receiver: int) -> tuple[bytes, int]:
        stream = hashlib.blake2s(
            f"{self.rendezvous.run_id} {topic} {sender} {receiver}".encode(), digest_size=12
        ).digest()
        with self._lock:
            return stream, next(self._numbers[stream])

    def send(self, topic: str, to: int, tensor: torch.Tensor, short_bytes: int) -> _Work:
        """Starts sending a message. One of up to `short_bytes` overtakes the longer ones."""
        data = _memory_of(tensor)
        header = _PIECE.pack(*self._next_in(topic, self.rendezvous.rank, to), len(data))
        line = Line.SHORT if len(data) <= short_bytes else Line.LONG
        is_sent = _Latch()
        is_remote = self.rendezvous.hosts[to] != self.rendezvous.hosts[self.rendezvous.rank]

        def write(piece_bytes: int) -> None:
            with suppress(ConnectionError):
                for start in range(0, len(data) or 1, piece_bytes):
                    self._connections[line].send(to, header, data[start : start + piece_bytes])
                is_sent.set()

        if is_remote:
            self.bytes_to_other_hosts += len(data)
        if line is Line.SHORT:
            write(_PIECE_BYTES)
        else:
            self._long.put((write, len(data) if is_remote else 0))
        return _Work(is_sent.wait)

    def receive(self, topic: str, source: int, tensor: torch.Tensor) -> _Work:
        """Starts to receive the next message on `topic` from rank `source` into `tensor`.

        The message may be shorter than the tensor. As with gloo, that may be written at any time until `wait` returns.
        """
        key = self._next_in(topic, source, self.rendezvous.rank)
        target = _memory_of(tensor)
        with self._lock:
            arrival = self._arrivals[key]
        arrival.target = target

        def complete() -> None:
            arrival.is_complete.wait()
            del self._arrivals[key]
            for offset, piece in arrival.early_pieces:
                target[offset : offset + len(piece)] = piece

        return _Work(complete)

    def _send_long_messages(self) -> None:
        """Writes the long messages, in pieces that follow the rate at which the agent has lately taken them."""
        bytes_per_second = 0.0  # A moving average over about a second.
        counted_at = time.monotonic()
        while True:
            write, num_bytes = self._long.get()
            now = time.monotonic()
            bytes_per_second *= math.exp(counted_at - now)
            counted_at = now
            piece_bytes = max(
                bytes_per_second / _PIECES_PER_SECOND, num_bytes / _PIECES_PER_MESSAGE, _PIECE_BYTES
            )
            write(min(math.ceil(piece_bytes), _LONGEST_PIECE_BYTES))
            bytes_per_second += num_bytes
            del write  # It would keep the tensor alive until the next message.

    def _collect(self, connection: Connection) -> None:
        with suppress(ConnectionError):
            while True:
                self._receive_piece(connection)

    def _receive_piece(self, connection: Connection) -> None:
        header, num_bytes = connection.receive_start(_PIECE.size)
        stream, number, length = _PIECE.unpack(header)
        with self._lock:
            arrival = self._arrivals[stream, number]
        offset = arrival.num_bytes
        # A piece that does not fit is set aside too, so that the error is raised in the receiver's thread.
        if arrival.target is not None and offset + num_bytes <= len(arrival.target):
            piece = arrival.target[offset : offset + num_bytes]
        else:
            piece = memoryview(bytearray(num_bytes))
            arrival.early_pieces.append((offset, piece))
        connection.receive_into(piece)
        arrival.num_bytes += num_bytes
        if arrival.num_bytes == length:
            arrival.is_complete.set()


class AgentGroup:
    """A stand-in for a gloo process group, whose messages travel through the hosts' agents.

    It sends only from host memory, and has no collectives other than the broadcast.
    """

    is_point_to_point = True

    def __init__(self, groups: AgentGroups, name: str, members: Sequence[int]) -> None:
        self._groups = groups
        self._name = name
        self._members = list(members)
        self._short_bytes = _SHORT_OBJECT_BYTES if name.endswith(LINKS_GROUP) else _SHORT_TENSOR_BYTES

    def rank(self) -> int:
        return self._members.index(self._groups.rendezvous.rank)

    def size(self) -> int:
        return len(self._members)

    def send(self, tensors: Sequence[torch.Tensor], to: int, tag: int) -> _Work:
        return self._groups.send(f"{self._name} {tag}", self._members[to], tensors[0], self._short_bytes)

    def recv(self, tensors: Sequence[torch.Tensor], source: int, tag: int) -> _Work:
        return self._groups.receive(f"{self._name} {tag}", self._members[source], tensors[0])

    def broadcast(self, data: torch.Tensor, root: int) -> _Work:
        """Passes the bytes from rank to rank, so that they cross each host's link once."""
        rank, size = self.rank(), self.size()

        def pass_on() -> None:
            for piece in data.split(_PIECE_BYTES):
                on_host = piece.cpu()
                if rank != root:
                    self.recv([on_host], (rank - 1) % size, _BROADCAST_TAG).wait()
                    piece.copy_(on_host)
                if (rank + 1) % size != root:
                    self.send([on_host], (rank + 1) % size, _BROADCAST_TAG).wait()

        return _Work(pass_on)


def _memory_of(tensor: torch.Tensor) -> memoryview:
    return tensor.detach().view(-1).view(torch.uint8).numpy().data
