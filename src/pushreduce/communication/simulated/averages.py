"""Averages under way on a simulated cluster, as one rank sees them.

Owns what a rank gets, and when. Does not own how ranks meet and what a mean of them is (`exchange.py`).
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from pushreduce.communication.interface.rounding import part_of, rounded_mean
from pushreduce.communication.simulated.exchange import Exchange, Meeting

_SPIN_SECONDS = (1e-6, 1e-2)
"""Virtual time that a rank loses when it asks `done()` again with nothing in between: first, and at most."""


class AverageHandle:
    """An average of one stage.

    Args:
        name: for messages.
        meeting: which `rank` has entered with a copy of `buffer`.
        out: see `Communicator.average_async`.
        release: called once, when this rank has seen the end.
    """

    def __init__(
        self,
        exchange: Exchange,
        rank: int,
        name: str,
        meeting: Meeting,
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
                # Asked again with nothing in between: a loop on done() must not stop the time.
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
            self._refuse_changed()
        if self._out is None:
            self._out = self._meeting.mean().clone()
        else:
            self._out.detach().copy_(self._meeting.mean())

    def _refuse_changed(self) -> None:
        raise RuntimeError(
            f"rank {self._rank} changed the buffer of average {self._name!r} before it was done"
        )


class RoundedHandle(AverageHandle):
    """An average of two stages, of which the second begins when this rank has the first's parts, whatever it does then.

    Args:
        use: how often this rank has used the name before.
        parts: what it sends to each, [size, part].
        rest: what it keeps of them; not a number until the end, so that whoever reads it too early finds out.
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
        # Each stage sends half of what an all-reduce of as many bytes does. Horovod fuses second stages only.
        self._num_bytes = parts.nbytes // 2
        meeting = exchange.meet(rank, (name, use), kind, parts, self._num_bytes, horovod_kind=kind)
        super().__init__(exchange, rank, name, meeting, rest, None, release)
        self._kept = rest.clone()
        rest.fill_(torch.nan)

    def _receive(self) -> None:
        parts = self._meeting.values
        rest = part_of(self._kept, self._rank, len(parts))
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
            self._refuse_changed()
        self._buffer.copy_(self._kept)
        means = self._meeting.values
        self._out = torch.cat([means[rank] for rank in range(len(means))])[: self._buffer.numel()]


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    """The bytes of `tensor`, so that NaN equals itself."""
    return tensor.contiguous().reshape(-1).view(torch.uint8)
