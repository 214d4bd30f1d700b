"""Collective calls among the hosts of one membership. They block, and may end with `MembershipLostError`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch

from pushreduce.communication.interface import chunk_batches
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.compressed_average import Chunk, CompressedAverage
from pushreduce.communication.interface.host_network import Mesh, Transfer
from pushreduce.communication.interface.peer_messages import MAX_HOSTS, BadMessageError, decode, encode
from pushreduce.communication.interface.staging import Staging, synchronise_stream
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat
from pushreduce.communication.runtime.waiting import SingleRankHandle
from pushreduce.compression.compressors import CombinedHandle
from pushreduce.engine.membership.roster import Membership

_SMALL_BYTES = 1 << 14
"""The size up to which every host receives and sums the whole vector, which saves an average's second stage."""


class MembershipLostError(Exception):
    """The membership is broken, so the call will never complete on this host. It may have done so on others."""


class _Averages(ABC):
    """The `Peers` of a round. Its methods work like the `Communicator`'s for a vector, but return only at the end."""

    rank: int
    size: int
    compresses_alone = True
    """Whether a host without others compresses its change, so that it can be sent later."""

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor) -> Handle:
        """Averages `buffer` into `out`. A large buffer is overwritten."""
        own = buffer.cpu()
        if own.nbytes <= _SMALL_BYTES:
            return self._average_small(own, out)
        mean = self.average_compressed_async(own, name, HalfPrecision(own.dtype), out=torch.empty_like(own))
        return SingleRankHandle(out.copy_(mean.wait()))

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle:
        average = CompressedAverage(buffer, name, wire_format, out, self.rank, self.size)
        if self.size == 1 and not self.compresses_alone:
            for mean, values in Staging(average.device, len(buffer)).pieces(out, buffer, writes=2, creates=1):
                mean.copy_(values)
                values.zero_()
        else:
            on_gpu = average.device.type == "cuda"
            batches = chunk_batches.batches(average) if on_gpu else list(map(_OnCpu, average.chunks()))
            for chunk in (chunk for batch in batches for chunk in batch.chunks):
                chunk.use_memory(torch.zeros(2 * chunk.num_bytes, dtype=torch.uint8, device="cpu"))
            self._exchange(batches, average)
        synchronise_stream(average.device)
        if average.error is not None:
            raise average.error
        return SingleRankHandle(out)

    @abstractmethod
    def _average_small(self, own: torch.Tensor, out: torch.Tensor) -> Handle: ...

    @abstractmethod
    def _exchange(
        self, batches: Sequence[chunk_batches.Batch | _OnCpu], average: CompressedAverage
    ) -> None: ...


class Members(_Averages):
    """The hosts of one membership.

    Args:
        exclude: is told the name of a host that has sent a bad message.
        wait: returns once a condition holds, or raises `MembershipLostError`.
        count_bytes: is told the size of everything that is sent.
    """

    def __init__(
        self,
        membership: Membership,
        mesh: Mesh,
        name: str,
        exclude: Callable[[str, BadMessageError], None],
        wait: Callable[[Callable[[], bool]], object],
        count_bytes: Callable[[int], None],
    ) -> None:
        self.membership = membership
        self._mesh = mesh
        self._exclude = exclude
        self._wait = wait
        self._count_bytes = count_bytes
        self.rank = self.membership.hosts.index(name)
        self.size = len(self.membership.hosts)
        self.means: list[bytes] = []
        """The messages from which a `Replay` gets the same averages. The caller replaces the list."""
        self.delays = [0.0] * self.size
        """The longest time that each host's own part of an average has taken to arrive. The caller resets it."""

    def post(self, value: object) -> Transfer:
        """Gives the others this host's value of an `allgather`."""
        return self._start([encode(value)] * self.size)

    def allgather[T](self, value: T, kind: type[T]) -> list[T]:
        values = []
        for rank, data in enumerate(self._result(self.post(value))):
            with self._checking(rank):
                values.append(value if rank == self.rank else decode(data, kind))
        return values

    def barrier(self) -> None:
        self._result(self._start([b"."] * self.size))

    @contextmanager
    def _checking(self, rank: int) -> Iterator[None]:
        try:
            yield
        except BadMessageError as error:
            self._exclude(self.membership.hosts[rank], error)
            raise MembershipLostError from error

    def _average_small(self, own: torch.Tensor, out: torch.Tensor) -> Handle:
        transfer = self._start([bytes_of(own)] * self.size)
        means = self.means
        place = len(means)
        means.append(b"")

        def complete() -> torch.Tensor:
            rows = own.new_empty(self.size, len(own))
            self._receive_rows(transfer, rows, with_own=True)
            self._note_delays(transfer)
            mean = sum(rows[1:], rows[0]) / self.size
            means[place] = bytes_of(mean)
            return out.copy_(mean)

        return CombinedHandle([], complete)

    def _exchange(self, batches: Sequence[chunk_batches.Batch | _OnCpu], average: CompressedAverage) -> None:
        """Runs both stages of an average. Hosts with any kind of device send the same messages in the same order."""
        parts = deque[Transfer]()
        means = deque[Transfer]()
        for batch in batches:
            batch.encode()
            synchronise_stream(average.device)
            batch.write_parts()
            for chunk in batch.chunks:
                rows = enumerate(chunk.outgoing)
                parts.append(self._start([b"" if rank == self.rank else bytes_of(row) for rank, row in rows]))
        for batch in batches:
            for chunk in batch.chunks:
                transfer = parts.popleft()
                self._receive_rows(transfer, chunk.incoming)
                self._note_delays(transfer)
            batch.reduce()
            synchronise_stream(average.device)
            means.extend(self._start([bytes_of(mean)] * self.size) for mean in batch.write_means())
        for batch in batches:
            for chunk in batch.chunks:
                self.means += self._receive_rows(means.popleft(), chunk.outgoing)
            batch.decode()

    def _receive_rows(self, transfer: Transfer, rows: torch.Tensor, *, with_own: bool = False) -> list[bytes]:
        received = self._result(transfer)
        transfer.received = []
        for rank, (row, data) in enumerate(zip(rows, received, strict=True)):
            if with_own or rank != self.rank:
                with self._checking(rank):
                    fill(row, data)
        return received

    def _note_delays(self, transfer: Transfer) -> None:
        self.delays = list(map(max, self.delays, transfer.delays, strict=False))

    def _start(self, messages: Sequence[bytes]) -> Transfer:
        if self.size == 1:
            return Transfer(list(messages), [0.0])
        self._count_bytes(sum(map(len, messages)) - len(messages[self.rank]))
        return self._mesh.exchange(messages)

    def _result(self, transfer: Transfer) -> list[bytes]:
        self._wait(lambda: transfer.received is not None)
        assert transfer.received is not None
        return transfer.received


class Replay(_Averages):
    """The recorded averages of a round that this host has missed. Its methods may raise BadMessageError."""

    def __init__(self, size: int, means: Sequence[bytes]) -> None:
        if not 0 < size <= MAX_HOSTS:
            raise BadMessageError("a round without hosts or with too many")
        self.rank = 0
        self.size = size
        self._means = iter(means)

    def _average_small(self, own: torch.Tensor, out: torch.Tensor) -> Handle:
        mean = torch.empty_like(own)
        fill(mean, next(self._means, b""))
        return SingleRankHandle(out.copy_(mean))

    def _exchange(self, batches: Sequence[chunk_batches.Batch | _OnCpu], average: CompressedAverage) -> None:
        for batch in batches:
            for chunk in batch.chunks:
                for row in (chunk.incoming[0], *chunk.outgoing[1:]):
                    fill(row, next(self._means, b""))
            batch.decode()
        if average.error is not None:
            raise BadMessageError("a round with a wrong checksum")


class _OnCpu:
    """A chunk on the CPU, with the methods of a GPU's batch."""

    def __init__(self, chunk: Chunk) -> None:
        self.chunks = [chunk]
        self.encode = chunk.encode
        self.decode = chunk.decode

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
    """Overwrites a contiguous vector on the CPU with the result of `bytes_of`, or raises BadMessageError."""
    if len(data) != vector.nbytes:
        raise BadMessageError(f"{len(data)} bytes in place of {vector.nbytes}")
    if len(data):
        vector.view(torch.uint8).numpy().data[:] = data
