"""Collective calls among the hosts of one membership. They block, and may end with `MembershipLostError`."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgpack
import torch

from pushreduce.communication.interface import chunk_batches
from pushreduce.communication.interface.averages import CHUNK_BYTES
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.compressed_average import Chunk, CompressedAverage
from pushreduce.communication.interface.host_network import Mesh, Transfer
from pushreduce.communication.interface.staging import Staging, synchronise_stream
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat
from pushreduce.communication.runtime.waiting import SingleRankHandle
from pushreduce.compression.compressors import CombinedHandle
from pushreduce.engine.membership.roster import Membership

_LENGTH = struct.Struct("<I")
_FRAME_BYTES = 512
"""A value that fits into this takes one exchange."""
_SMALL_BYTES = 1 << 14
"""Up to this size, every host receives and sums the whole vector, which saves the second stage of an average."""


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

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor) -> Handle:
        """Works like the `Communicator`'s method, for a vector. A large one is overwritten, and averaged at once."""
        own = buffer.cpu()
        if own.nbytes > _SMALL_BYTES:
            mean = self.average_compressed_async(
                own, name, HalfPrecision(own.dtype), out=torch.empty_like(own)
            )
            return SingleRankHandle(out.copy_(mean.wait()))
        transfer = self._start([bytes_of(own)] * self.size, [own.nbytes] * self.size)

        def complete() -> torch.Tensor:
            self._receive_rows(transfer, rows := own.new_empty(self.size, len(own)))
            return out.copy_(sum(rows[1:], rows[0]) / self.size)

        return CombinedHandle([], complete)

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle:
        """Works like the `Communicator`'s method, but returns only when the average is done."""
        average = CompressedAverage(buffer, name, wire_format, out, self.rank, self.size)
        if self.size == 1:
            for mean, values in Staging(average.device, len(buffer)).pieces(out, buffer, writes=2, creates=1):
                mean.copy_(values)
                values.zero_()
        else:
            on_gpu = average.device.type == "cuda"
            self._exchange(
                chunk_batches.batches(average) if on_gpu else list(map(_OnCpu, average.chunks())), average
            )
        synchronise_stream(average.device)
        if average.error is not None:
            raise average.error
        return SingleRankHandle(out)

    def _exchange(self, batches: Sequence[chunk_batches.Batch | _OnCpu], average: CompressedAverage) -> None:
        """Hosts with any kind of device send the same messages in the same order."""
        parts, means = deque[Transfer](), deque[Transfer]()
        for batch in batches:
            for chunk in batch.chunks:
                chunk.use_memory(torch.zeros(2 * chunk.num_bytes, dtype=torch.uint8, device="cpu"))
            batch.encode()
            synchronise_stream(average.device)
            batch.write_parts()
            parts.extend(self._start_rows(list(map(bytes_of, chunk.outgoing))) for chunk in batch.chunks)
        for batch in batches:
            for chunk in batch.chunks:
                self._receive_rows(parts.popleft(), chunk.incoming)
            batch.reduce()
            synchronise_stream(average.device)
            means.extend(self._start_rows([bytes_of(each)] * self.size) for each in batch.write_means())
        for batch in batches:
            for chunk in batch.chunks:
                self._receive_rows(means.popleft(), chunk.outgoing)
            batch.decode()

    def _start_rows(self, rows: list[bytes]) -> Transfer:
        rows[self.rank] = b""
        return self._start(rows, list(map(len, rows)))

    def _receive_rows(self, transfer: Transfer, rows: torch.Tensor) -> None:
        for row, data in zip(rows, self._result(transfer), strict=True):
            fill(row, data)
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


class _OnCpu:
    """Gives a chunk the methods of a GPU's batch."""

    def __init__(self, chunk: Chunk) -> None:
        self.chunks, self.encode, self.decode = [chunk], chunk.encode, chunk.decode

    def write_parts(self) -> None:
        """Does nothing, because `encode` has written them."""

    def reduce(self) -> None:
        self._mean = self.chunks[0].reduce()

    def write_means(self) -> list[torch.Tensor]:
        return [self._mean]


def bytes_of(vector: torch.Tensor) -> bytes:
    """Returns the bytes of a contiguous vector on the CPU."""
    return vector.view(torch.uint8).numpy().tobytes()


def fill(vector: torch.Tensor, data: bytes | memoryview) -> None:
    """Overwrites a contiguous vector on the CPU with the result of `bytes_of`."""
    if len(data):
        vector.view(torch.uint8).numpy().data[:] = data
