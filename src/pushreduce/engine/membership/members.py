"""Collective calls among the hosts of one membership. They block, and may end with `MembershipLostError`."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Any

import msgpack
import torch

from pushreduce.communication.interface.averages import CHUNK_BYTES
from pushreduce.communication.interface.compressed_average import CompressedAverage
from pushreduce.communication.interface.host_network import Mesh, Transfer
from pushreduce.communication.interface.wire_format import WireFormat
from pushreduce.engine.membership.roster import Membership

_LENGTH = struct.Struct("<I")
_FRAME_BYTES = 512
"""A value that fits into this takes one exchange."""


class MembershipLostError(Exception):
    """The membership is broken, so the call will never complete on this host. It may have done so on others."""


class Members:
    """The hosts of one membership.

    Args:
        wait: returns once a condition holds, or raises `MembershipLostError`.
        count_bytes: is told the size of everything that is sent.
    """

    def __init__(
        self,
        membership: Membership,
        name: str,
        mesh: Mesh,
        wait: Callable[[Callable[[], bool]], object],
        count_bytes: Callable[[int], None],
    ) -> None:
        self.membership, self._mesh, self._wait, self._count_bytes = membership, mesh, wait, count_bytes
        self.rank, self.size = membership.hosts.index(name), len(membership.hosts)

    def allgather(self, value: Any) -> list[Any]:
        """Returns every host's value, which consists of what MessagePack has. Tuples arrive as lists."""
        data = msgpack.packb(value)
        data = _LENGTH.pack(len(data)) + data
        frame = data[:_FRAME_BYTES].ljust(_FRAME_BYTES, b"\0")
        frames = self._result(self._start([frame] * self.size, [_FRAME_BYTES] * self.size))
        ends = [_LENGTH.size + _LENGTH.unpack_from(each)[0] for each in frames]
        if max(ends) > _FRAME_BYTES:
            sizes = [max(end - _FRAME_BYTES, 0) for end in ends]
            rests = self._result(self._start([data[_FRAME_BYTES:]] * self.size, sizes))
            frames = [first + rest for first, rest in zip(frames, rests, strict=True)]
        return [msgpack.unpackb(each[_LENGTH.size : end]) for each, end in zip(frames, ends, strict=True)]

    def barrier(self) -> None:
        self._result(self._start([b"."] * self.size, [1] * self.size))

    def send(self, routes: Sequence[tuple[int, int, int]], read: Callable[[int], bytes]) -> bytes:
        """Sends long messages between some of the hosts, and returns the one for this host, which gets at most one.

        Args:
            routes: the sender, the receiver and the size of each message.
            read: returns this host's message for a receiver.
        """
        outgoing = {receiver: read(receiver) for sender, receiver, _ in routes if sender == self.rank}
        incoming = {sender: size for sender, receiver, size in routes if receiver == self.rank}
        transfers = [
            self._start(
                [outgoing.get(host, b"")[first : first + CHUNK_BYTES] for host in range(self.size)],
                [min(max(incoming.get(host, 0) - first, 0), CHUNK_BYTES) for host in range(self.size)],
            )
            for first in range(0, max((size for _, _, size in routes), default=0), CHUNK_BYTES)
        ]
        return b"".join(part for each in transfers for part in self._result(each))

    def average(self, values: torch.Tensor, wire_format: WireFormat, out: torch.Tensor) -> None:
        """Works like `Communicator.average_compressed_async`, for tensors on the CPU."""
        if self.size == 1:
            out.copy_(values)
            values.zero_()
            return
        name = f"change of membership {self.membership.number}"
        average = CompressedAverage(values, name, wire_format, out, self.rank, self.size)
        chunks, parts, means = average.chunks(), [], []
        for chunk in chunks:
            chunk.use_memory(torch.zeros(2 * chunk.num_bytes, dtype=torch.uint8, device="cpu"))
            chunk.encode()
            parts.append(self._start_rows(list(map(bytes_of, chunk.outgoing))))
        for chunk, transfer in zip(chunks, parts, strict=True):
            self._receive_rows(transfer, chunk.incoming)
            means.append(self._start_rows([bytes_of(chunk.reduce())] * self.size))
        for chunk, transfer in zip(chunks, means, strict=True):
            self._receive_rows(transfer, chunk.outgoing)
            chunk.decode()
        if average.error is not None:
            raise average.error

    def _start_rows(self, rows: list[bytes]) -> Transfer:
        rows[self.rank] = b""
        return self._start(rows, list(map(len, rows)))

    def _receive_rows(self, transfer: Transfer, rows: torch.Tensor) -> None:
        for row, data in zip(rows, self._result(transfer), strict=True):
            fill(row[: len(data)], data)
        transfer.received = []

    def _start(self, messages: Sequence[bytes], sizes: Sequence[int]) -> Transfer:
        if self.size == 1:
            return Transfer(list(messages))
        self._count_bytes(sum(map(len, messages)) - len(messages[self.rank]))
        return self._mesh.exchange(messages, sizes)

    def _result(self, transfer: Transfer) -> list[bytes]:
        self._wait(lambda: transfer.received is not None)
        assert transfer.received is not None
        return transfer.received


def bytes_of(vector: torch.Tensor) -> bytes:
    """Returns the bytes of a contiguous vector on the CPU."""
    return vector.view(torch.uint8).numpy().tobytes()


def fill(vector: torch.Tensor, data: bytes | memoryview) -> None:
    """Overwrites a contiguous vector on the CPU with the result of `bytes_of`."""
    if len(data):
        vector.view(torch.uint8).numpy().data[:] = data
