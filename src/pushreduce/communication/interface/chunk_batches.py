"""The arithmetic of a compressed average on a GPU, which works on many chunks at a time.

Encoding takes dozens of kernels however few the values are, and each copy to the host takes a wait. A GPU therefore
encodes a batch of consecutive chunks in one call. The host cuts the result into the messages that a CPU would have
made, and computes their checksums. They travel as a CPU's do, and not through NCCL, which runs one collective at a time
and would spend a round trip on each.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, compress, pairwise

import numpy as np
import torch

from pushreduce import torch_private
from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.compressed_average import Chunk, CompressedAverage
from pushreduce.communication.interface.staging import Staging
from pushreduce.communication.interface.wire_format import WireFormat

NUM_LANES = 4
"""The number of batches in flight. Only the one that is being encoded or decoded takes memory on the GPU."""
_NUM_BATCHES = 12
"""Fewer batches take fewer kernels, but more memory for intermediate results."""
_MIN_ELEMENTS = 1 << 24
_MAX_ELEMENTS = 20 << 22
_MAX_CHUNKS = 48
"""The largest number of chunks in a batch. It limits the host's memory for formats that compress little."""
_MAX_SEPARATE_SENDERS = 2
"""The largest number of senders whose parts are decoded one by one.

The parts of more senders are decoded in one call, which takes more memory.
"""


def batches(average: CompressedAverage, max_chunks: int | None = None) -> list[Batch]:
    """Divides the chunks into batches, which have no memory for their messages yet."""
    if not (chunks := average.chunks()):
        return []
    saves_memory = average.is_staged or average.deferred is not None
    fewest = 1 if saves_memory else _MIN_ELEMENTS
    num_elements = min(max(len(average.buffer) // _NUM_BATCHES + 1, fewest), _MAX_ELEMENTS)
    length = min(-(-num_elements // chunks[0].stop), max_chunks or _MAX_CHUNKS, _MAX_CHUNKS)
    return [Batch(average, chunks[first : first + length]) for first in range(0, len(chunks), length)]


def lane(all_batches: Sequence[Batch], number: int) -> Iterator[Batch]:
    """Yields each batch of one lane with memory for its messages. The previous batch must be complete."""
    if not (own := all_batches[number::NUM_LANES]):
        return
    memory = [torch.empty(2 * chunk.num_bytes, dtype=torch.uint8, device="cpu") for chunk in own[0].chunks]
    for batch in own:
        for chunk, buffer in zip(batch.chunks, memory, strict=False):
            chunk.use_memory(buffer)
        yield batch


class Batch:
    """Consecutive chunks, whose messages are in host memory.

    A backend does the following on one stream. A gathered format has no step 1.

    1. Call `encode`, wait for the stream, call `write_parts`, and send each chunk's first stage.
    2. Call `reduce`, wait for the stream, and send the results of `write_means` as the chunks' second stage.
    3. Call `decode`.
    """

    def __init__(self, average: CompressedAverage, chunks: Sequence[Chunk]) -> None:
        self._average = average
        self.chunks = chunks
        self._format = average.wire_format
        self._rank = average.rank
        self._size = average.size
        self._staging = Staging(average.device)
        elements = slice(chunks[0].start, chunks[-1].stop)
        self._values = average.buffer[elements]
        self._mean = average.out[elements]
        self._peers = [rank for rank in range(self._size) if rank != self._rank]
        self._own, self._others, self._all = map(self._parts, ([self._rank], self._peers, range(self._size)))

    @torch.inference_mode()
    def encode(self) -> None:
        """Encodes the other ranks' parts, and leaves the errors in their place."""
        if self._peers:
            with self._others.gathered() as values:
                self._others.encode(values)

    @torch.inference_mode()
    def write_parts(self) -> None:
        """Fills each chunk's `outgoing`."""
        if self._peers:
            self._others.write([chunk.outgoing[rank] for chunk in self.chunks for rank in self._peers])
        for chunk in self.chunks:
            chunk.seal_parts()

    @torch.inference_mode()
    def reduce(self) -> None:
        """Encodes this rank's messages for the second stage, and leaves their errors in its parts."""
        if self._format.is_gathered:
            self._own.encode(self._values)
            return
        for chunk in self.chunks:
            chunk.check_parts()
        with self._own.gathered(error_factor=self._size) as own:
            self._add_received(own)
            self._own.encode(own.div_(self._size))

    @torch.inference_mode()
    def write_means(self) -> list[torch.Tensor]:
        """Returns each chunk's message for the second stage."""
        self._own.write([chunk.incoming[self._rank] for chunk in self.chunks])
        return [chunk.seal_mean() for chunk in self.chunks]

    @torch.inference_mode()
    def decode(self) -> None:
        """Delivers the chunks' mean."""
        messages = [mean for chunk in self.chunks for mean in chunk.checked_means()]
        self._average.deliver(self._write_mean, messages)

    def _write_mean(self, messages: list[torch.Tensor]) -> None:
        """Decodes the messages, which are ordered by chunk and then by sender."""
        if not self._format.is_gathered:
            with self._staging.fetched(self._mean, writes=1, creates=1) as (mean,):
                self._all.decode(messages, mean)
            return
        values = torch.empty_like(self._mean.zero_())
        counts = torch.zeros_like(values) if self._format.counts_senders else None
        for sender in range(self._size):
            self._own.decode(messages[sender :: self._size], values)
            self._mean.add_(values)
            if counts is not None:
                counts.add_(values.ne_(0))
        self._mean.div_(self._size if counts is None else counts.clamp_(min=1))

    def _add_received(self, own: torch.Tensor) -> None:
        by_sender = [[chunk.incoming[sender] for chunk in self.chunks] for sender in self._peers]
        if len(by_sender) <= _MAX_SEPARATE_SENDERS or self._format.code_bytes is None:
            for messages in by_sender:
                self._own.decode(messages, own, alpha=1.0)
            return
        padded = [length + -length % self._format.block_elements for length in self._own.lengths]
        received = own.new_empty(len(by_sender), sum(padded))
        messages = [message for of_sender in by_sender for message in of_sender]
        _Payloads(self._format, padded * len(by_sender), own.device).decode(messages, received.view(-1))
        own.add_(received.sum(0)[: len(own)])

    def _parts(self, ranks: Sequence[int]) -> _Parts:
        places = [(chunk, rank) for chunk in self.chunks for rank in ranks]
        return _Parts(self._format, places, self._staging)


class _Payloads:
    """Converts between a vector on `device` and a message in host memory for each of its parts.

    Args:
        lengths: the parts' numbers of elements. Only the vector's last block may be short.
    """

    def __init__(self, wire_format: WireFormat, lengths: list[int], device: torch.device) -> None:
        self._format = wire_format
        self.lengths = lengths
        self._device = device
        # A format whose payloads cannot be cut needs a call for each part.
        self._call_lengths = lengths if wire_format.code_bytes is None else [sum(lengths)]
        self._encoded: list[torch.Tensor] = []
        self._error_blocks: np.ndarray | None = None

    def encode(self, values: torch.Tensor) -> None:
        """Replaces the values by their errors, and starts copying their encoding to the host."""
        self._encoded = self._pinned_payloads()
        for part, on_host in zip(values.split(self._call_lengths), self._encoded, strict=True):
            payload = torch.empty(len(on_host), dtype=torch.uint8, device=self._device)
            self._format.encode_and_leave_errors(part, payload, self._error_blocks)
            on_host.copy_(payload, non_blocking=True)

    def write(self, messages: Sequence[torch.Tensor]) -> None:
        """Fills the messages' payloads. The copy must be complete."""
        for in_payload, in_message in self._pieces(self._encoded, messages):
            in_message.copy_(in_payload)
        self._encoded = []

    def decode(self, messages: Sequence[torch.Tensor], out: torch.Tensor, alpha: float | None = None) -> None:
        """Queues `WireFormat.decode` of all the messages, whose memory is free again at once."""
        payloads = self._pinned_payloads()
        for in_payload, in_message in self._pieces(payloads, messages):
            in_payload.copy_(in_message)
        for part, on_host in zip(out.split(self._call_lengths), payloads, strict=True):
            payload = torch.empty(len(on_host), dtype=torch.uint8, device=self._device)
            self._format.decode(payload.copy_(on_host, non_blocking=True), part, alpha=alpha)

    def _pinned_payloads(self) -> list[torch.Tensor]:
        # Torch keeps freed pinned memory, and hands it out again once the copies from it are complete.
        sizes = map(self._format.num_bytes, self._call_lengths)
        return [pinned_memory.empty([size], torch.uint8) for size in sizes]

    def _pieces(
        self, payloads: Sequence[torch.Tensor], messages: Sequence[torch.Tensor]
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yields each range of bytes in the payloads together with its place in a message."""
        block = self._format.block_elements
        code_bytes = self._format.code_bytes
        if code_bytes is None:
            yield from (
                (payload, message[: len(payload)])
                for payload, message in zip(payloads, messages, strict=True)
            )
            return
        bounds = [0, *accumulate(-(-length // block) for length in self.lengths)]
        for offset, width in ((0, code_bytes), (code_bytes, self._format.num_bytes(block) - code_bytes)):
            field = payloads[0][offset * bounds[-1] :]
            for (first, end), message in zip(pairwise(bounds), messages, strict=True):
                piece = field[first * width : end * width]
                yield piece, message[offset * (end - first) :][: len(piece)]


class _Parts(_Payloads):
    """The payloads of the parts that some ranks send in the second stage, given as pairs of a chunk and a rank."""

    def __init__(self, wire_format: WireFormat, places: list[tuple[Chunk, int]], staging: Staging) -> None:
        self._parts = [chunk.values_of(rank) for chunk, rank in places]
        self._staging = staging
        super().__init__(wire_format, list(map(len, self._parts)), staging.device)
        blocks = [chunk.error_blocks_of(rank) for chunk, rank in places]
        self._has_errors = [block is None or len(block) > 0 for block in blocks]
        if wire_format.error_blocks is not None and wire_format.code_bytes is not None and places:
            firsts = np.cumsum([0, *self.lengths[:-1]]) // wire_format.block_elements
            self._error_blocks = np.concatenate([*map(np.add, blocks, firsts, strict=False)])

    @contextmanager
    def gathered(self, error_factor: int = 1) -> Iterator[torch.Tensor]:
        """Provides the parts as one vector on the device, and then stores those whose errors are needed."""
        if is_held := self._staging.holds(self._parts[0]):
            values = torch.cat(self._parts) if len(self._parts) > 1 else self._parts[0]
        else:
            values = torch.empty(sum(self.lengths), dtype=self._parts[0].dtype, device=self._device)
            for copy, part in zip(values.split(self.lengths), self._parts, strict=True):
                copy.copy_(part, non_blocking=True)
        yield values
        if not any(self._has_errors):
            return
        copies = (values.mul_(error_factor) if error_factor > 1 else values).split(self.lengths)
        if values is self._parts[0]:
            return
        if is_held:
            torch_private.foreach_copy_(self._parts, copies)
            return
        for part, copy in compress(zip(self._parts, copies, strict=True), self._has_errors):
            part.copy_(copy, non_blocking=True)
