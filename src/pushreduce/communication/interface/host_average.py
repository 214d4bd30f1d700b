"""Averages a vector so that each host sends one encoded copy of it, however many ranks it has.

1. The ranks of a host reduce-scatter the vector, so that each owner has the host's sum of its share.
2. The owners of a share average it in the codec's format. Two hosts exchange their whole shares. More hosts divide each
   share into a part for each, which sums that part and encodes the sum again. As in a ring all-reduce, 2 (n - 1) / n
   encoded vectors then cross a host's link.
3. The ranks of a host all-gather the mean.

Each rounding error arises on one known rank, which can keep it as a residual.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import batched, pairwise
from typing import Protocol

import torch

from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.stages import Hosts, Stage, Stages
from pushreduce.communication.interface.wire_format import scratch, tiles

type Ranges = Sequence[tuple[int, int]]


class Codec(Protocol):
    """A format for some ranges of a vector. Vectors, residuals and messages are contiguous, and on one device."""

    num_bytes: int

    def encode(self, values: torch.Tensor, residual: torch.Tensor, message: torch.Tensor) -> None:
        """Writes the values to `message`. With error feedback, it adds the residual and leaves its errors there."""

    def decode(self, messages: torch.Tensor, factor: float, out: torch.Tensor) -> None:
        """Writes `factor` times the sum of all `messages` [senders, num_bytes] to the ranges of `out`."""


class Format(Protocol):
    """The encoding of one vector. The message of several ranges is the messages of each, one after the other."""

    def cuts(self, start: int, stop: int, count: int) -> list[int]:
        """Returns the `count` + 1 bounds that divide a range about equally."""

    def num_bytes(self, start: int, stop: int) -> int:
        """Returns the size of a range's message."""

    def codec(self, ranges: Ranges, origin: int) -> Codec:
        """Returns the codec of some ranges, for vectors whose first element is the one at `origin`."""


class HostAverage:
    """One rank's part of averaging vectors of one length in one format."""

    def __init__(self, hosts: Hosts, form: Format, length: int) -> None:
        self._hosts = hosts
        self._shares = list(pairwise(form.cuts(0, length, hosts.num_shares)))
        num_parts = hosts.count if hosts.count > 2 else 1
        parts_by_share = [list(pairwise(form.cuts(*share, num_parts))) for share in self._shares]
        self.num_bytes = sum(form.num_bytes(*part) for parts in parts_by_share for part in parts)
        """The size of the encoded vector."""
        self.parts = [] if hosts.share is None else parts_by_share[hosts.share]
        """The ranges that this rank encodes."""
        if not self.parts:
            return
        origin = self.parts[0][0]
        self._whole = form.codec(self.parts, origin)
        if num_parts > 1:
            start, stop = own = self.parts[hosts.index]
            self._own_part = slice(start - origin, stop - origin)
            self._part_bytes = [form.num_bytes(*part) for part in self.parts]
            self._own = form.codec([own], start)
            self._others = form.codec([*self.parts[: hosts.index], *self.parts[hosts.index + 1 :]], origin)

    def stages(self, values: torch.Tensor, residual: torch.Tensor) -> Stages:
        """Yields the stages that replace `values` [length] with their mean over all ranks."""
        hosts = self._hosts
        owned = zip(hosts.local, self._shares, strict=False)
        of_others = {rank: values[start:stop] for rank, (start, stop) in owned if rank != hosts.rank}
        share = slice(0, 0) if hosts.share is None else slice(*self._shares[hosts.share])
        own = total = values[share]
        if len(hosts.local) > 1:
            total = yield from self._reduce_scatter(own, of_others)
        if len(self.parts) == 1:
            yield from self._exchange_shares(total, residual[share], own)
        elif self.parts:
            yield from self._exchange_parts(total, residual[share], own)
        del total
        if len(hosts.local) > 1:
            yield hosts.within("gather", dict.fromkeys(hosts.others(hosts.local), own), of_others)

    def _reduce_scatter(
        self, own: torch.Tensor, of_others: dict[int, torch.Tensor]
    ) -> Generator[Stage, None, torch.Tensor]:
        """Returns the host's sum of this rank's share, in at least float32."""
        hosts = self._hosts
        total = own
        # With more ranks than shares they take turns, so that an owner never holds more than one further vector.
        for turn, senders in enumerate(batched(hosts.local, hosts.num_shares, strict=False)):
            others = hosts.others(senders)
            received = own.new_empty(len(others), len(own))
            sends = of_others if hosts.rank in senders else {}
            yield hosts.within(f"scatter {turn}", sends, dict(zip(others, received, strict=True)))
            total = received.sum(0, dtype=torch.promote_types(own.dtype, torch.float32)).add_(total)
        return total

    def _exchange_shares(self, total: torch.Tensor, residual: torch.Tensor, mean: torch.Tensor) -> Stages:
        hosts = self._hosts
        messages = total.new_empty((hosts.count, self._whole.num_bytes), dtype=torch.uint8)
        self._whole.encode(total, residual, messages[hosts.index])
        yield hosts.all_gather("sums", messages.unbind())
        self._whole.decode(messages, 1 / hosts.num_ranks, mean)

    def _exchange_parts(self, total: torch.Tensor, residual: torch.Tensor, mean: torch.Tensor) -> Stages:
        hosts, part = self._hosts, self._own_part
        others = hosts.others(hosts.peers)
        sent = total.new_empty(self._others.num_bytes, dtype=torch.uint8)
        self._others.encode(total, residual, sent)
        sizes = [size for index, size in enumerate(self._part_bytes) if index != hosts.index]
        received = sent.new_empty(len(others), self._own.num_bytes)
        sends, receives = (dict(zip(others, rows, strict=True)) for rows in (sent.split(sizes), received))
        yield Stage("parts", hosts.peers, sends, receives)
        summed = torch.empty_like(total[part], dtype=torch.promote_types(total.dtype, torch.float32))
        self._own.decode(received, 1.0, summed)
        message = sent.new_empty(self._whole.num_bytes)
        by_host = message.split(self._part_bytes)
        self._own.encode(summed.add_(total[part]), residual[part], by_host[hosts.index])
        del summed
        yield hosts.all_gather("sums", by_host)
        self._whole.decode(message[None], 1 / hosts.num_ranks, mean)


def average_in_stages(
    averaging: Averaging, buffer: torch.Tensor, name: str, out: torch.Tensor | None
) -> Handle:
    """Implements `Averaging.average_async` with `run_stages_async`."""
    mean = buffer.clone() if out is None else out.copy_(buffer)
    values = mean.view(-1)
    average = HostAverage(averaging.hosts, PlainFormat(values.dtype, averaging.size), len(values))
    return averaging.run_stages_async(mean, name, average.stages(values, values[:0]))


class PlainFormat:
    """Sends each value in a floating-point type, and keeps no errors."""

    def __init__(self, dtype: torch.dtype, num_ranks: int) -> None:
        self._dtype = dtype
        # A sum could leave the small range of float16 although the mean does not.
        self._scale = 0.5 ** (num_ranks - 1).bit_length() if dtype == torch.float16 else 1.0

    def cuts(self, start: int, stop: int, count: int) -> list[int]:
        return [start + (stop - start) * part // count for part in range(count + 1)]

    def num_bytes(self, start: int, stop: int) -> int:
        return (stop - start) * self._dtype.itemsize

    def codec(self, ranges: Ranges, origin: int) -> Codec:
        joined: list[slice] = []
        for start, stop in ranges:
            first = joined.pop().start if joined and joined[-1].stop == start - origin else start - origin
            joined.append(slice(first, stop - origin))
        return _PlainCodec(joined, self._dtype, self._scale)


class _PlainCodec:
    def __init__(self, ranges: Sequence[slice], dtype: torch.dtype, scale: float) -> None:
        self._ranges = ranges
        self._dtype = dtype
        self._scale = scale
        self._sizes = [(each.stop - each.start) * dtype.itemsize for each in ranges]
        self.num_bytes = sum(self._sizes)

    def encode(self, values: torch.Tensor, residual: torch.Tensor, message: torch.Tensor) -> None:
        for each, record in zip(self._ranges, message.split(self._sizes), strict=True):
            if record.numel():
                record.view(self._dtype).copy_(
                    values[each] if self._scale == 1 else values[each] * self._scale
                )

    def decode(self, messages: torch.Tensor, factor: float, out: torch.Tensor) -> None:
        dtype = torch.promote_types(self._dtype, torch.float32)
        for each, records in zip(self._ranges, messages.split(self._sizes, 1), strict=True):
            for tile in tiles(out[each]):
                first, *others = records.view(self._dtype)[:, tile]
                total = scratch("total", first, dtype=dtype).copy_(first)
                for values in others:
                    total.add_(scratch("widened", total).copy_(values))
                torch.mul(total, factor / self._scale, out=out[each][tile])
