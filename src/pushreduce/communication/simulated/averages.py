"""The handles of averages in flight on a simulated cluster.

They decide which result a rank receives, and when. `exchange.py` matches the ranks' calls and computes the mean.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from pushreduce.communication.interface.rounding import part_of, rounded_mean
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


class RoundedHandle(AverageHandle):
    """The handle of a two-stage average. The second stage starts in the background once this rank has its parts.

    Args:
        use: how many times this rank has used the name before.
        parts: the rounded values [size, part] that this rank sends, one row per receiver.
        rest: the buffer with the rounding errors. It is NaN until the end, so that a premature read is noticed.
    """

    def __init__(
        self,
        exchange: Exchange,
        rank: int,
        name: str,
        use: int,
        parts: torch.Tensor,
        rest: torch.Tensor,
        release: Callable[[], object],
    ) -> None:
        kind = f"rounded average {name!r} (use {use}) of {tuple(rest.shape)} {parts.dtype}"
        self._key, self._kind = (name, use), kind
        # Each stage sends half as much as an all-reduce of the same size. Horovod fuses only the second stages.
        self._num_bytes = parts.nbytes // 2
        meeting = exchange.meet(rank, (name, use), kind, parts, self._num_bytes, horovod_kind=kind)
        super().__init__(exchange, rank, name, meeting, rest, None, release)
        self._residual = rest.clone()
        rest.fill_(torch.nan)

    def _receive(self) -> None:
        parts = self._meeting.values
        rest = part_of(self._residual, self._rank, len(parts))
        mean = rounded_mean([parts[rank][self._rank] for rank in range(len(parts))], rest)
        self._meeting = self._exchange.meet(
            self._rank,
            (f"{self._name}, second stage", self._key[1]),
            f"second stage of {self._kind}",
            mean,
            self._num_bytes,
            horovod_kind=f"gathering of {mean.dtype}",
        )
        self._meeting.on_seen[self._rank] = self._gather

    def _gather(self) -> None:
        if not self._buffer.isnan().all():
            self._raise_buffer_changed()
        self._buffer.copy_(self._residual)
        means = self._meeting.values
        self._out = torch.cat([means[rank] for rank in range(len(means))])[: self._buffer.numel()]


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the bytes of `tensor`, so that NaN compares equal to itself."""
    return tensor.contiguous().reshape(-1).view(torch.uint8)
