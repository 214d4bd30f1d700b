"""The arithmetic of `Communicator.average_compressed_async`. The backends only move the messages.

The vector is split into chunks, and each chunk into one part per rank. In the first stage (a reduce-scatter), rank j
receives the encoded j-th part from the other ranks, and adds them to its own, which it need not encode. In the second
stage (an all-gather), it encodes the mean and sends it to all. As in a ring all-reduce, 2 (n - 1) / n encoded vectors
cross each rank's link. The difference is that each error arises on one known rank, which can keep it as a residual.

A gathered format has only the second stage, in which every rank sends the whole chunk to all others.

Several chunks are in flight at once, so that some are encoded or decoded while others are being sent. A GPU
computes the same messages for many chunks at a time (`chunk_batches.py`).

Each message ends with a checksum, which consists of tensor operations so that it works on any device.
It is a weighted sum of the message's 32-bit words. Within a row of 1024 words, the weights are distinct odd numbers,
and the sum is exact in float64. The rows' sums get random weights, modulo 2^64. It therefore detects any change to one
word, any two flipped bits in a row, and misplaced or missing parts. It is no protection against deliberate changes.
"""

from __future__ import annotations

import random
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import cache, partial

import numpy as np
import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.averages import BYTES_IN_FLIGHT, CHUNK_BYTES
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.errors import CorruptMessageError
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat, scratch

_MAX_CHUNK_ELEMENTS = 1 << 22
"""The limit on the number of elements in a chunk.

The link is idle while the first chunk is encoded and the last one is decoded, so those must not take long.
"""
_WORD_BYTES = 8
"""A payload is padded to a multiple of this size, and followed by a checksum of this size."""

_spare_buffers: list[torch.Tensor] = []
"""CPU memory for the messages of a chunk, which later averages use again. `pop` and `append` are thread-safe."""

_ROW_WORDS = 1024


class CompressedAveraging(ABC):
    """Implements both compressed averages of `Communicator` for a backend that can move a `CompressedAverage`."""

    rank: int
    size: int

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle:
        return self._start_compressed(CompressedAverage(buffer, name, wire_format, out, self.rank, self.size))

    def average_deferred_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, mean: DeferredMean
    ) -> Handle:
        return self._start_compressed(
            CompressedAverage(buffer, name, wire_format, buffer, self.rank, self.size, mean)
        )

    @abstractmethod
    def _start_compressed(self, average: CompressedAverage) -> Handle:
        """Starts sending the messages of an average."""


class CompressedAverage:
    """One rank's part of one average. The arguments are those of `Communicator.average_compressed_async`.

    Its arithmetic runs on the calling thread's current stream, and checking a message waits for that stream.

    Args:
        deferred: takes the encoded mean, so that `out` is written only later, and may be `buffer` itself.

    Raises:
        ValueError: if `buffer` and `out` do not fit each other.
    """

    def __init__(
        self,
        buffer: torch.Tensor,
        name: str,
        wire_format: WireFormat,
        out: torch.Tensor,
        rank: int,
        size: int,
        deferred: DeferredMean | None = None,
    ) -> None:
        if buffer.dim() != 1 or buffer.dtype not in (torch.float32, torch.float64):
            raise ValueError(f"'{name}' must be a float32 or float64 vector")
        # Any other dtype would round the mean again, and no residual would hold that error.
        sent_dtype = wire_format.dtype if isinstance(wire_format, HalfPrecision) else buffer.dtype
        is_exact = out.dtype in (sent_dtype, buffer.dtype, torch.float64)
        if not is_exact or (out.shape, out.device) != (buffer.shape, buffer.device):
            raise ValueError(f"'{name}' and its `out` must have the same length, dtype and device")
        if deferred is None and _overlap(buffer, out):
            raise ValueError(f"'{name}' and its `out` must not share memory")
        self.buffer = buffer.detach()
        self.out = out
        self.name = name
        self.wire_format = wire_format
        self.rank = rank
        self.size = size
        self.deferred = deferred
        self._noun = "rank"
        """What an error message calls those that take part."""
        self.is_staged = not wire_format.is_gathered and all(map(pinned_memory.serves_gpu, (buffer, out)))
        self.device = torch.device("cuda", torch.cuda.current_device()) if self.is_staged else buffer.device
        """Where the arithmetic runs. A GPU fetches the values from pinned memory."""
        self.error: CorruptMessageError | None = None
        """The fault of the first bad message. The exchange still goes on, so that no rank waits in vain."""
        block = wire_format.block_elements
        num_parts = 1 if wire_format.is_gathered else size
        num_blocks = min(
            (CHUNK_BYTES // size - 2 * _WORD_BYTES) // wire_format.num_bytes(block),
            _MAX_CHUNK_ELEMENTS // (num_parts * block),
        )
        self._chunk_elements = max(1, num_blocks) * block * num_parts

    def among_hosts(self, host: int, num_hosts: int) -> CompressedAverage:
        """Returns the same average with the hosts in the place of the ranks."""
        average = CompressedAverage(
            self.buffer, self.name, self.wire_format, self.out, host, num_hosts, self.deferred
        )
        average._noun = "host"
        return average

    def chunks(self) -> list[Chunk]:
        """Returns the chunks, which have no memory for their messages yet."""
        starts = range(0, len(self.buffer), self._chunk_elements)
        return [Chunk(self, slice(start, start + self._chunk_elements)) for start in starts]

    def lanes(self) -> list[Iterator[Chunk]]:
        """Deals the chunks out to lanes that run side by side. A lane's chunks share their messages' memory."""
        chunks = self.chunks()
        num_lanes = min(len(chunks), max(2, BYTES_IN_FLIGHT // chunks[0].num_bytes)) if chunks else 0
        return [_with_memory(chunks[lane::num_lanes], self.buffer.device) for lane in range(num_lanes)]

    def run_alone(self) -> torch.Tensor:
        """Computes the result of a single rank, which only encodes and decodes its values."""
        for lane in self.lanes():
            for chunk in lane:
                chunk.reduce()
                chunk.decode()
        return self.out

    def deliver(self, decode: Callable[[list[torch.Tensor]], None], messages: list[torch.Tensor]) -> None:
        """Decodes checked messages of the second stage now, or leaves that to the reader of a deferred mean."""
        if self.deferred is None:
            decode(messages)
        else:  # The next chunk of the lane uses the messages' memory.
            self.deferred.add(partial(decode, [message.clone() for message in messages]))

    def report(self, sender: int, fault: str) -> None:
        """Records that a message of rank `sender` is bad."""
        self.error = self.error or CorruptMessageError(
            f"the message '{self.name}' from {self._noun} {sender} to {self._noun} {self.rank} {fault}: if all ranks "
            "use the same model and compression, check the hosts' network and memory, and resume from the last "
            "checkpoint"
        )


class Chunk:
    """A range of the vector. A backend does the following, and leaves out step 1 if `has_first_stage` is False.

    1. Call `encode`, send row j of `outgoing` to rank j, and receive rank j's into row j of `incoming`.
    2. Send the result of `reduce` to all ranks, and receive rank j's into row j of `outgoing`.
    3. Call `decode`.

    A rank need not send anything to itself.
    """

    outgoing: torch.Tensor
    incoming: torch.Tensor
    """The received messages. Like `outgoing`, it is a uint8 tensor [size, message_bytes] that `use_memory` sets."""

    def __init__(self, average: CompressedAverage, elements: slice) -> None:
        self._average = average
        self._format = average.wire_format
        self.start = elements.start
        self._values = average.buffer[elements]
        self._mean = average.out[elements]
        self.stop = self.start + len(self._values)
        self.has_first_stage = not self._format.is_gathered
        block = self._format.block_elements
        num_parts = average.size if self.has_first_stage else 1
        self._part_elements = -(-len(self._values) // (num_parts * block)) * block
        num_words = -(-self._format.num_bytes(self._part_elements) // _WORD_BYTES)
        self.message_bytes = (num_words + 1) * _WORD_BYTES
        self.num_bytes = average.size * self.message_bytes
        self._peers = [rank for rank in range(average.size) if rank != average.rank]

    def use_memory(self, memory: torch.Tensor) -> None:
        """Places the messages in `memory`, a uint8 vector of at least 2 `num_bytes`."""
        self.outgoing, self.incoming = memory[: 2 * self.num_bytes].view(2, -1, self.message_bytes).unbind()

    @torch.inference_mode()  # Only this mode may write to tensors that were created in it.
    def encode(self) -> None:
        """Encodes the other ranks' parts, and leaves the errors in their place."""
        for rank in self._peers:
            self._write(rank, self.outgoing[rank])
        self.seal_parts()

    @torch.inference_mode()
    def reduce(self) -> torch.Tensor:
        """Returns this rank's message for the second stage, and leaves its error in this rank's part."""
        rank, size = self._average.rank, self._average.size
        own = self.values_of(rank)
        message = self.incoming[rank]
        if not self.has_first_stage:
            self._write(rank, message)
            return self.seal_mean()
        self.check_parts()
        for sender in self._peers:
            self._format.decode(self._payload(self.incoming[sender], own), own, alpha=1.0)
        own.div_(size)
        self._write(rank, message)
        own.mul_(size)
        return self.seal_mean()

    @torch.inference_mode()
    def decode(self) -> None:
        """Delivers the chunk's mean."""
        self._average.deliver(self._write_mean, self.checked_means())

    def _write_mean(self, messages: list[torch.Tensor]) -> None:
        size = self._average.size
        for sender, message in enumerate(messages):
            mean = self._part(self._mean, sender)
            alpha = None if self.has_first_stage or sender == 0 else 1.0
            self._format.decode(self._payload(message, mean), mean, alpha=alpha)
        if not self.has_first_stage:
            self._mean.div_(self._num_senders(messages) if self._format.counts_senders else size)

    def values_of(self, rank: int) -> torch.Tensor:
        """Returns this rank's values of the part that `rank` sends in the second stage."""
        return self._part(self._values, rank)

    def error_blocks_of(self, rank: int) -> np.ndarray | None:
        """Returns the format's `error_blocks` that lie in `values_of(rank)`, counted from the start of those."""
        if (blocks := self._format.error_blocks) is None:
            return None
        start = self.start + (rank * self._part_elements if self.has_first_stage else 0)
        size = self._format.block_elements
        first = start // size
        end = start // size - (-len(self.values_of(rank)) // size)
        return blocks[slice(*blocks.searchsorted([first, end]))] - first

    def seal_parts(self) -> None:
        """Completes the messages of the first stage, whose payloads are in `outgoing`."""
        for rank in self._peers:
            self._complete(self.outgoing[rank], rank, f"part {self._average.rank} {rank}")

    def check_parts(self) -> None:
        """Checks the messages that have arrived in the first stage."""
        for sender in self._peers:
            self._check(self.incoming[sender], sender, f"part {sender} {self._average.rank}")

    def seal_mean(self) -> torch.Tensor:
        """Completes and returns the message of the second stage, whose payload is in this rank's row of `incoming`."""
        rank = self._average.rank
        # A mean that includes a bad message gets a wrong checksum, so that no rank accepts it.
        is_spoiled = self.has_first_stage and self._average.error is not None
        self._complete(self.incoming[rank], rank, "spoiled" if is_spoiled else f"mean {rank}")
        return self.incoming[rank]

    def checked_means(self) -> list[torch.Tensor]:
        """Checks the messages that have arrived in the second stage, and returns those of all ranks."""
        messages = list(self.outgoing.unbind())
        messages[self._average.rank] = self.incoming[self._average.rank]
        for sender in self._peers:
            self._check(messages[sender], sender, f"mean {sender}")
        return messages

    def share_means(self, broadcast: Callable[[torch.Tensor], None]) -> None:
        """Passes the messages of the second stage on to processes that have sent none, so that those can `decode`.

        Args:
            broadcast: overwrites a vector of bytes with that of the process that has the messages.
        """
        rank = self._average.rank
        self.outgoing[rank].copy_(self.incoming[rank])
        broadcast(self.outgoing.view(-1))
        self.incoming[rank].copy_(self.outgoing[rank])
        self._check(self.incoming[rank], rank, f"mean {rank}")

    def _num_senders(self, messages: list[torch.Tensor]) -> torch.Tensor:
        """Returns for each element how many of the sparse messages have a value for it, but at least 1."""
        counts = scratch("senders", self._mean).zero_()
        values = scratch("sent", self._mean)
        for message in messages:
            self._format.decode(self._payload(message, values), values)
            counts.add_(values.ne_(0))
        return counts.clamp_(min=1)

    def _part(self, vector: torch.Tensor, rank: int) -> torch.Tensor:
        """Returns the part that `rank` sends in the second stage. The last parts may be shorter or empty."""
        return vector[rank * self._part_elements :][: self._part_elements] if self.has_first_stage else vector

    def _payload(self, message: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
        return message[: self._format.num_bytes(len(values))]

    def _write(self, rank: int, message: torch.Tensor) -> None:
        values = self.values_of(rank)
        self._format.encode_and_leave_errors(
            values, self._payload(message, values), self.error_blocks_of(rank)
        )

    def _complete(self, message: torch.Tensor, owner: int, label: str) -> None:
        message[self._format.num_bytes(len(self.values_of(owner))) :].zero_()
        message[-_WORD_BYTES:].view(torch.int64).copy_(self._seal(message, label))

    def _check(self, message: torch.Tensor, sender: int, label: str) -> None:
        if not torch.equal(message[-_WORD_BYTES:].view(torch.int64)[0], self._seal(message, label)):
            self._average.report(sender, "has a wrong checksum")

    def _seal(self, message: torch.Tensor, label: str) -> torch.Tensor:
        """Returns the checksum of a message together with its purpose, so that it is valid in one place only."""
        purpose = f"{self._format.name} {len(self._average.buffer)} {self.start} {label}"
        return checksum(message[:-_WORD_BYTES]).add_(1 + zlib.crc32(purpose.encode()))


def _with_memory(chunks: list[Chunk], device: torch.device) -> Iterator[Chunk]:
    """Yields each chunk with memory for its messages. The previous chunk must be complete."""
    num_bytes = 2 * chunks[0].num_bytes
    is_reused = device.type == "cpu" and CHUNK_BYTES // 4 < num_bytes <= 2 * CHUNK_BYTES
    memory = _spare_buffer() if is_reused else torch.empty(num_bytes, dtype=torch.uint8, device=device)
    for chunk in chunks:
        chunk.use_memory(memory)
        yield chunk
        del chunk.outgoing, chunk.incoming
    if is_reused and len(_spare_buffers) * CHUNK_BYTES < BYTES_IN_FLIGHT:
        _spare_buffers.append(memory)


def _spare_buffer() -> torch.Tensor:
    try:
        return _spare_buffers.pop()
    except IndexError:
        with torch.inference_mode(False):
            return torch.empty(2 * CHUNK_BYTES, dtype=torch.uint8, device="cpu")


def _overlap(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Returns whether the ranges of memory that two vectors span have anything in common."""
    if len(first) == 0 or first.untyped_storage() is not second.untyped_storage():
        return False
    (start, end), (other_start, other_end) = map(_span, (first, second))
    return start < other_end and other_start < end


def _span(vector: torch.Tensor) -> tuple[int, int]:
    start = int(vector.storage_offset())
    end = start + (len(vector) - 1) * vector.stride(0) + 1
    return start * vector.element_size(), end * vector.element_size()


def checksum(data: torch.Tensor) -> torch.Tensor:
    """Returns the checksum of `data`, a uint8 vector whose length is a multiple of 4, as an int64 scalar."""
    words = data.view(torch.int32)
    num_rows = max(1, -(-len(words) // _ROW_WORDS))
    rows = scratch("checksum", words, num_rows * _ROW_WORDS, torch.float64)
    rows[: len(words)].copy_(words)
    rows[len(words) :].zero_()
    of_words, of_rows = _weights(1 << (num_rows - 1).bit_length(), data.device)
    return torch.mv(rows.view(num_rows, _ROW_WORDS), of_words).long().mul_(of_rows[:num_rows]).sum()


@cache
def _weights(num_rows: int, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    generator = random.Random(0)
    of_words = list(range(1, 2 * _ROW_WORDS, 2))
    of_rows = [generator.getrandbits(63) | 1 for _ in range(num_rows)]
    return (
        torch.tensor(of_words, dtype=torch.float64, device=device),
        torch.tensor(of_rows, dtype=torch.int64, device=device),
    )
