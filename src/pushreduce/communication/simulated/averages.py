"""The handles of averages in flight on a simulated cluster.

They decide which result a rank receives, and when. `exchange.py` matches the ranks' calls and computes the mean.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from pushreduce.communication.interface.compressed_average import CompressedAverage
from pushreduce.communication.simulated.exchange import CollectiveOperation, Exchange

_SPIN_SECONDS = (1e-6, 1e-2)
"""The initial and the largest virtual time that a rank spends when it polls `done()` repeatedly at the same instant."""


class AverageHandle:
    """The handle of an average with a single stage.

    Args:
        name: the name of the average, for error messages.
        meeting: the operation that `rank` has entered with a copy of `buffer`.
        out: see `Communicator.average_async`.
        release: is called once, when this rank has seen the operation complete.
    """

    def __init__(
        self,
        exchange: Exchange,
        rank: int,
        name: str,
        meeting: CollectiveOperation,
        buffer: torch.Tensor,
        out: torch.Tensor | None,
        release: Callable[[], object],
    ) -> None:
        self._exchange, self._rank, self._name, self._meeting = exchange, rank, name, meeting
        self._buffer, self._out = buffer, out
        self._release: Callable[[], object] | None = release
        self._last_poll_seconds, self._spin_seconds = -1.0, 0.0
        meeting.on_seen[rank] = self._receive

    def done(self) -> bool:
        scheduler = self._exchange.scheduler
        if self._rank not in self._meeting.seen_by and scheduler.running is not None:
            if self._last_poll_seconds == scheduler.now:
                # No time has passed since the last poll. A loop on done() must not freeze the virtual clock.
                shortest, longest = _SPIN_SECONDS
                self._spin_seconds = min(max(2 * self._spin_seconds, shortest), longest)
            else:
                self._spin_seconds = 0.0
            self._exchange.poll(self._rank, self._spin_seconds)
            self._last_poll_seconds = scheduler.now
        return self._seen()

    def wait(self) -> torch.Tensor:
        while not self._seen():
            self._exchange.wait(self._rank, self._meeting)
        assert self._out is not None
        return self._out

    def _seen(self) -> bool:
        seen = self._rank in self._meeting.seen_by
        if seen and self._release is not None:
            self._release()
            self._release = None
        return seen

    def _receive(self) -> None:
        if not torch.equal(_bits(self._buffer), _bits(self._meeting.values[self._rank])):
            self._raise_buffer_changed()
        if self._out is None:
            self._out = self._meeting.mean().clone()
        else:
            self._out.detach().copy_(self._meeting.mean())

    def _raise_buffer_changed(self) -> None:
        raise RuntimeError(
            f"rank {self._rank} changed the buffer of average {self._name!r} before it was done"
        )


class CompressedHandle(AverageHandle):
    """The handle of a compressed average. Its second stage starts in the background once the first is complete.

    The caller's buffer is NaN until the end, so that a premature read is noticed.

    Args:
        use: how many times this rank has used the name before.
    """

    def __init__(
        self, exchange: Exchange, use: int, average: CompressedAverage, release: Callable[[], object]
    ) -> None:
        name, wire_format, rank, size = average.name, average.wire_format, average.rank, average.size
        self._average = CompressedAverage(average.buffer.clone(), name, wire_format, average.out, rank, size)
        self._chunks, self._use = self._average.chunks(), use
        self._kind = f"{wire_format.name} average {name!r} (use {use}) of {tuple(average.buffer.shape)}"
        for chunk in self._chunks:
            chunk.use_memory(average.buffer.new_empty(2 * chunk.num_bytes, dtype=torch.uint8))
        # A stage takes as long as an all-reduce of half the bytes that a rank's messages to all ranks have.
        self._num_bytes = (
            wire_format.num_bytes(len(average.buffer)) * (size if wire_format.is_sparse else 1) // 2
        )
        self._exchange, self._rank, self._name = exchange, rank, name
        meeting = self._send_means() if wire_format.is_sparse else self._send_parts()
        super().__init__(exchange, rank, name, meeting, average.buffer, None, release)
        with torch.inference_mode():
            average.buffer.fill_(torch.nan)

    def wait(self) -> torch.Tensor:
        mean = super().wait()
        if self._average.error is not None:
            raise self._average.error
        return mean

    def _send_parts(self) -> CollectiveOperation:
        for chunk in self._chunks:
            chunk.encode()
        return self._meet("", [chunk.outgoing.clone() for chunk in self._chunks])

    def _send_means(self) -> CollectiveOperation:
        stage = "" if self._average.wire_format.is_sparse else "second stage of "
        return self._meet(stage, [chunk.reduce() for chunk in self._chunks])

    def _meet(self, stage: str, messages: list[torch.Tensor]) -> CollectiveOperation:
        key, kind = (stage + self._name, self._use), stage + self._kind
        # The messages share the link with other averages, which the transport models by a queue.
        queued_as = stage + self._average.wire_format.name
        return self._exchange.meet(self._rank, key, kind, messages, self._num_bytes, horovod_kind=queued_as)

    @torch.inference_mode()
    def _receive(self) -> None:
        if self._average.wire_format.is_sparse:
            self._gather()
            return
        for sender, messages in self._meeting.values.items():
            for chunk, rows in zip(self._chunks, messages, strict=True):
                chunk.incoming[sender] = rows[self._rank]
        self._meeting = self._send_means()
        self._meeting.on_seen[self._rank] = self._gather

    @torch.inference_mode()
    def _gather(self) -> None:
        if not self._buffer.isnan().all():
            self._raise_buffer_changed()
        for index, chunk in enumerate(self._chunks):
            for sender, messages in self._meeting.values.items():
                chunk.outgoing[sender] = messages[index]
            chunk.decode()
        self._buffer.copy_(self._average.buffer)
        self._out = self._average.out


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the bytes of `tensor`, so that NaN compares equal to itself."""
    return tensor.contiguous().reshape(-1).view(torch.uint8)
