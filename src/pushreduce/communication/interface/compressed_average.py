"""Averages a vector in a `WireFormat`, and leaves the rounding errors in its place.

The vector is split into chunks, and each chunk into one part per rank. In the first stage (a reduce-scatter), rank j
receives the encoded j-th part from the other ranks, and adds them to its own, which it need not encode. In the second
stage (an all-gather), it encodes the mean and sends it to all. As in a ring all-reduce, 2 (n - 1) / n encoded vectors
cross each rank's link. The difference is that each error arises on one known rank, which can keep it as a residual.

A sparse format has only the second stage, in which every rank sends all its values to all others.

Encoding takes dozens of kernels however few the values are, so consecutive chunks travel together as a batch. Several
batches are in flight at once, so that some are encoded or decoded while others are being sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain, pairwise
from math import prod
from typing import NamedTuple

import numpy as np
import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.averages import BYTES_IN_FLIGHT, CHUNK_BYTES
from pushreduce.communication.interface.stages import Hosts, Stage, Stages
from pushreduce.communication.interface.staging import Staging
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat

# The chunks decide which rank keeps an error. The oracles repeat their size, so stored traces depend on it.
_MAX_CHUNK_ELEMENTS = 1 << 22
_SPARE_BYTES = 16
"""What a part leaves unused of its share of `CHUNK_BYTES`."""
_NUM_BATCHES = 12
"""Fewer batches take fewer kernels, but more memory. They also leave the link idle for longer at both ends."""
_MAX_BATCH_ELEMENTS = 20 << 22
_MIN_LANES = 2


class Batch(NamedTuple):
    """Consecutive chunks of equal length."""

    number: int
    elements: slice
    num_chunks: int


type Deliver = Callable[[Batch, torch.Tensor], None]
"""Takes the encoded mean of a batch [senders, bytes]. Only a sparse format has more than one sender."""


class CompressedAverage:
    """One rank's part of one average. See `Averaging.average_compressed_async`.

    Args:
        hosts: the ranks that sum their values first. A host then takes the place of a rank.
    """

    def __init__(
        self, buffer: torch.Tensor, wire_format: WireFormat, out: torch.Tensor, hosts: Hosts
    ) -> None:
        if buffer.dim() != 1 or buffer.dtype not in (torch.float32, torch.float64):
            raise ValueError("a compressed average needs a float32 or float64 vector")
        # Any other dtype would round the mean again, and no residual would hold that error.
        sent_dtype = wire_format.dtype if isinstance(wire_format, HalfPrecision) else buffer.dtype
        is_exact = out.dtype in (sent_dtype, buffer.dtype, torch.float64)
        if not is_exact or (out.shape, out.device) != (buffer.shape, buffer.device):
            raise ValueError("a vector and its mean must have the same length, dtype and device")
        self._buffer = buffer.detach()
        self.out = out
        self.dtype = buffer.dtype
        self.format = wire_format
        self._hosts = hosts
        is_staged = not wire_format.is_sparse and all(map(pinned_memory.serves_gpu, (buffer, out)))
        self.device = torch.device("cuda", torch.cuda.current_device()) if is_staged else buffer.device
        """Where the arithmetic runs. A GPU fetches the values from pinned memory."""
        self._staging = Staging(self.device)
        self._num_parts = 1 if wire_format.is_sparse else hosts.count
        self.batches = list(self._batches())

    def lanes(self, deliver: Deliver) -> list[Stages]:
        """Deals the batches out to sequences of stages, which must run side by side."""
        if not self.batches:
            return []
        num_bytes = prod(self.shape_of_mean(self.batches[0]))
        count = min(len(self.batches), max(_MIN_LANES, BYTES_IN_FLIGHT // num_bytes))
        stages_of = partial(self.stages, deliver=deliver)
        return [chain.from_iterable(map(stages_of, self.batches[lane::count])) for lane in range(count)]

    def shape_of_mean(self, batch: Batch) -> tuple[int, int]:
        """Returns the number of messages that make up a batch's mean, and the bytes of each."""
        num_senders = self._hosts.count if self.format.is_sparse else 1
        return num_senders, self.format.num_bytes(len(self.out[batch.elements]))

    def write_mean(self, batch: Batch, messages: torch.Tensor) -> None:
        """Decodes what a `Deliver` has got into `out`."""
        with self._staging.fetched(self.out[batch.elements], messages, writes=1, creates=1) as (
            mean,
            messages,
        ):
            self.format.decode(messages[0], mean)
            if len(messages) > 1:
                self._add_all(messages[1:], mean)
                mean.div_(self._num_senders(messages, mean) if self.format.counts_senders else len(messages))

    def _batches(self) -> Iterator[Batch]:
        block, length = self.format.block_elements, len(self._buffer)
        num_blocks = min(
            (CHUNK_BYTES // self._hosts.count - _SPARE_BYTES) // self.format.num_bytes(block),
            _MAX_CHUNK_ELEMENTS // (self._num_parts * block),
        )
        chunk = max(1, num_blocks) * block * self._num_parts
        step = chunk * max(1, min(length // _NUM_BATCHES, _MAX_BATCH_ELEMENTS) // chunk)
        whole = length - length % chunk
        for number, (start, stop) in enumerate(pairwise(sorted({*range(0, whole, step), whole, length}))):
            yield Batch(number, slice(start, stop), max(1, (stop - start) // chunk))

    def stages(self, batch: Batch, deliver: Deliver) -> Stages:
        """Yields the stages of one batch."""
        hosts = self._hosts
        sender = hosts.local[batch.number % hosts.num_shares]
        messages = torch.empty(self.shape_of_mean(batch), dtype=torch.uint8, device=self.device)
        if others := hosts.others(hosts.local):
            yield from self._sum_on(sender, batch)
        if hosts.rank == sender and self.format.is_sparse:
            self._encode(batch, 0, 1, messages[hosts.index])
            yield hosts.all_gather(f"means {batch.number}", messages.unbind())
        elif hosts.rank == sender:
            yield from self._average_parts(batch, messages[0])
        if others:
            tensors = (
                (dict.fromkeys(others, messages), {}) if hosts.rank == sender else ({}, {sender: messages})
            )
            yield hosts.within(f"share {batch.number}", *tensors)
        deliver(batch, messages)

    def _sum_on(self, owner: int, batch: Batch) -> Stages:
        """Moves the values of a host's other ranks to `owner`. They take turns, which saves its memory."""
        hosts = self._hosts
        with self._staging.fetched(self._buffer[batch.elements], writes=1) as (values,):
            for sender in (rank for rank in hosts.local if rank != owner):
                sends = {owner: values.contiguous()} if hosts.rank == sender else {}
                receives = {sender: values.new_empty(len(values))} if hosts.rank == owner else {}
                yield hosts.within(f"sum {batch.number} {sender}", sends, receives)
                if receives:
                    values.add_(receives.pop(sender))
            if hosts.rank != owner:
                values.zero_()

    def _average_parts(self, batch: Batch, message: torch.Tensor) -> Stages:
        """Yields both stages among the hosts, after which `message` holds the mean and the buffer the errors."""
        hosts, own = self._hosts, self._hosts.index
        width = batch.num_chunks * self.format.num_bytes(self._part_length(batch))
        by_host = [message[host * width : (host + 1) * width] for host in range(hosts.count)]
        for first, end in ((0, own), (own + 1, hosts.count)):
            self._encode(batch, first, end, message[first * width : end * width])
        others = hosts.others(hosts.peers)
        received = message.new_empty(len(others), len(by_host[own]))
        sends = dict(zip(others, [*by_host[:own], *by_host[own + 1 :]], strict=True))
        yield Stage(f"parts {batch.number}", hosts.peers, sends, dict(zip(others, received, strict=True)))
        self._encode(batch, own, own + 1, by_host[own], received)
        del received
        yield hosts.all_gather(f"means {batch.number}", by_host)
        _transpose(message, hosts.count, batch.num_chunks)

    def _encode(
        self, batch: Batch, first: int, end: int, payload: torch.Tensor, received: torch.Tensor | None = None
    ) -> None:
        """Encodes the parts of some hosts, one host's after the other's, and leaves the errors in their place.

        Args:
            received: the other hosts' payloads of those parts. It encodes the mean with them.
        """
        if not len(payload):
            return
        length, block = self._part_length(batch), self.format.block_elements
        parts = self._buffer[batch.elements].view(batch.num_chunks, -1)[:, first * length : end * length]
        error_blocks = self._error_blocks(batch, first * length // block, end * length // block)
        with self._joined(parts, is_stored=error_blocks is None or len(error_blocks) > 0) as values:
            # The sum of a host's values could leave the small range of float16 although their mean does not.
            scale = self._hosts.num_ranks / self._hosts.count
            if scale != 1:
                values.div_(scale)
            if received is not None:
                self._add_all(received, values)
                values.div_(self._hosts.count)
                scale = self._hosts.num_ranks
            self.format.encode_and_leave_errors(values, payload, error_blocks)
            if scale != 1:
                values.mul_(scale)
        _transpose(payload, batch.num_chunks, end - first)

    def _part_length(self, batch: Batch) -> int:
        """Returns the number of elements in a part. The last parts of the last chunk may be shorter or empty."""
        num_elements = (batch.elements.stop - batch.elements.start) // batch.num_chunks
        block = self.format.block_elements
        return -(-num_elements // (self._num_parts * block)) * block

    def _error_blocks(self, batch: Batch, first: int, end: int) -> np.ndarray | None:
        """Returns the format's `error_blocks` among some blocks of each chunk, counted as if those were joined."""
        if (needed := self.format.error_blocks) is None:
            return None
        size = self.format.block_elements
        start, stop = batch.elements.start // size, -(-batch.elements.stop // size)
        per_chunk = (stop - start) // batch.num_chunks
        chunks, places = np.divmod(needed[slice(*needed.searchsorted([start, stop]))] - start, per_chunk)
        joined: np.ndarray = chunks * (end - first) + places - first
        return joined[(first <= places) & (places < end)]

    @contextmanager
    def _joined(self, rows: torch.Tensor, *, is_stored: bool) -> Iterator[torch.Tensor]:
        """Provides some rows as one vector on the device. With `is_stored`, the changes reach them."""
        if len(rows) == 1 and self._staging.holds(rows):
            yield rows[0]
            return
        joined = torch.empty(rows.shape, dtype=rows.dtype, device=self.device)
        # Only contiguous memory of the host is copied in the background.
        pairs = [(joined, rows)] if self._staging.holds(rows) else list(zip(joined, rows, strict=True))
        for copy, row in pairs:
            copy.copy_(row, non_blocking=True)
        yield joined.view(-1)
        for copy, row in pairs if is_stored else ():
            row.copy_(copy, non_blocking=True)

    def _add_all(self, payloads: torch.Tensor, total: torch.Tensor) -> None:
        """Adds the values of `payloads` [senders, bytes] to `total`."""
        if total.is_cpu or len(payloads) <= 2 or self.format.is_sparse:
            for payload in payloads:
                self.format.decode(payload, total, alpha=1.0)
            return
        received = total.new_empty(len(payloads), len(total) + -len(total) % self.format.block_elements)
        self.format.decode(payloads.view(-1), received.view(-1))
        total.add_(received.sum(0)[: len(total)])

    def _num_senders(self, messages: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
        """Returns for each element how many of the sparse messages have a value for it, but at least 1."""
        counts, values = torch.zeros_like(like), torch.empty_like(like)
        for message in messages:
            self.format.decode(message, values)
            counts.add_(values.ne_(0))
        return counts.clamp_(min=1)


def _transpose(vector: torch.Tensor, rows: int, columns: int) -> None:
    """Takes a vector as a table of equal pieces, and reorders them column by column."""
    if 1 not in (rows, columns):
        vector.view(columns, rows, -1).copy_(vector.view(rows, columns, -1).clone().transpose(0, 1))
