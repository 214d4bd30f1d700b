"""Collective calls among the hosts of one membership. They block, and may end with `MembershipLostError`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import zip_longest

import torch

from pushreduce.algorithms.worker.membership.roster import Membership
from pushreduce.communication.interface.averages import CHUNK_BYTES
from pushreduce.communication.interface.compressed_average import Batch, CompressedAverage
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.communication.interface.host_network import Mesh, Transfer
from pushreduce.communication.interface.peer_messages import MAX_HOSTS, BadMessageError, decode, encode
from pushreduce.communication.interface.stages import Hosts, Stages, next_stage
from pushreduce.communication.interface.staging import Staging, synchronise_stream
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat
from pushreduce.communication.runtime.stage_threads import in_host_memory
from pushreduce.communication.runtime.waiting import SingleRankHandle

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
        average = CompressedAverage(buffer, wire_format, out, Hosts(range(self.size), self.rank))
        if self.size == 1 and not self.compresses_alone:
            for mean, values in Staging(average.device, len(buffer)).pieces(out, buffer, writes=2, creates=1):
                mean.copy_(values)
                values.zero_()
        else:
            self._exchange(average)
        synchronise_stream(average.device)
        return SingleRankHandle(out)

    @abstractmethod
    def _average_small(self, own: torch.Tensor, out: torch.Tensor) -> Handle: ...

    @abstractmethod
    def _exchange(self, average: CompressedAverage) -> None: ...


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
            self._receive(transfer, dict(enumerate(rows)))
            self._note_delays(transfer)
            mean = sum(rows[1:], rows[0]) / self.size
            means[place] = bytes_of(mean)
            return out.copy_(mean)

        return CombinedHandle([], complete)

    def _exchange(self, average: CompressedAverage) -> None:
        def deliver(batch: Batch, messages: torch.Tensor) -> None:
            self.means += map(bytes_of, messages.cpu().view(-1).split(CHUNK_BYTES))
            average.write_mean(batch, messages)

        # All batches leave at once, so that a host's delays show the speed of its link. They then take turns, which
        # gives the messages the same order on all hosts.
        batches = [self._sending(average.stages(batch, deliver), average.device) for batch in average.batches]
        deque(zip_longest(*batches), maxlen=0)

    def _sending(self, stages: Stages, device: torch.device) -> Iterator[None]:
        """Runs stages, and yields whenever one has left."""
        while (stage := next_stage(stages, device)) is not None:
            with in_host_memory(stage) as staged:
                # A mesh takes no long messages. Every host sends or receives the first part, which is the longest.
                longest = max(map(len, [*staged.sends.values(), *staged.receives.values()]), default=0)
                pieces = [slice(start, start + CHUNK_BYTES) for start in range(0, longest, CHUNK_BYTES)]
                sends = [staged.sends.get(rank) for rank in range(self.size)]
                transfers = [
                    self._start([b"" if each is None else bytes_of(each[piece]) for each in sends])
                    for piece in pieces
                ]
                yield
                for piece, transfer in zip(pieces, transfers, strict=True):
                    self._receive(transfer, {rank: each[piece] for rank, each in staged.receives.items()})
                    if stage.label.startswith("parts"):  # A mean also waits for the other hosts' parts.
                        self._note_delays(transfer)

    def _receive(self, transfer: Transfer, by_rank: Mapping[int, torch.Tensor]) -> None:
        received = self._result(transfer)
        transfer.received = []
        for rank, vector in by_rank.items():
            with self._checking(rank):
                fill(vector, received[rank])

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

    @torch.inference_mode()  # Only this mode may write to tensors that were created in it.
    def _exchange(self, average: CompressedAverage) -> None:
        for batch in average.batches:
            messages = torch.empty(average.shape_of_mean(batch), dtype=torch.uint8, device="cpu")
            for piece in messages.view(-1).split(CHUNK_BYTES):
                fill(piece, next(self._means, b""))
            average.write_mean(batch, messages)


def bytes_of(vector: torch.Tensor) -> bytes:
    """Returns the bytes of a contiguous vector on the CPU."""
    return vector.view(torch.uint8).numpy().tobytes()


def fill(vector: torch.Tensor, data: bytes | memoryview) -> None:
    """Overwrites a contiguous vector on the CPU with the result of `bytes_of`, or raises BadMessageError."""
    if len(data) != vector.nbytes:
        raise BadMessageError(f"{len(data)} bytes in place of {vector.nbytes}")
    if len(data):
        vector.view(torch.uint8).numpy().data[:] = data
