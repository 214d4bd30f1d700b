"""Asynchronous SGD with a parameter server (Dean et al. 2012), stale-synchronous with a bound (Ho et al. 2013).

The servers' y is the model. At its own pace worker i of n takes, with d_i what its optimizer makes of a gradient,

    x_i <- x_i + d_i
    y <- y + d_i / n;   x_i <- y                            a push and a pull in one

so that n pushes do to y what one step with the mean gradient would, and rates are those of other algorithms. y lies in
shards on the servers, which are ranks that also train: their memory is changed under a lock without them. A push and
pull begins with s <- x_i and pushes what s has moved by since the last, and travels while the next step is taken; then

    x_i <- x_i + y - s

Stale-synchronous, a worker does not begin a step that is more than `staleness_bound` ahead of the slowest one's.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.sharded_vector import ShardedVector
from pushreduce.algorithms.families.asynchronous import AsyncAlgorithm
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change

if TYPE_CHECKING:
    from typing_extensions import Unpack

_MORE_THAN_ANY = 1 << 40


class ParameterServer(AsyncAlgorithm):
    """A worker, on some ranks beside a server; memory beside the model: s, y as pulled last and now, and a shard.

    One worker alone is plain SGD.

    Args: those of `Algorithm`, and
        settings: how many servers, how late a push may be, and the bound.

    Raises:
        ValueError: the MPI's windows cannot be used; on all ranks alike.
        FloatingPointError: in `step` and `finish`, on one rank: the servers' parameters are not finite.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: ParameterServerSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self._exchanges = self._new_exchange_loop(self._begin, self._apply)
        self.settings = settings = settings or ParameterServerSettings()
        self._servers: ShardedVector | None = None
        if communicator.size == 1:
            return
        self._sent = self.parameters.new_host_payload()  # s
        self._pulled = self.parameters.new_host_payload()  # y as the push under way has left it
        self._last_pulled = self.parameters.new_host_payload()  # y as x_i has last taken it
        self.parameters.copy_to(self._last_pulled)
        self._servers = ShardedVector(communicator, self._last_pulled, settings.servers or communicator.size)

    def _take_step(self, num_samples: int) -> Waits[None]:
        self._local_step(num_samples)
        if self._servers is None:
            return
        yield from self._exchanges.after_step(staleness=self.settings.push_steps)
        if (bound := self.settings.staleness_bound) is not None:
            # Of the steps begun, the slowest worker's are to be no more than the bound fewer than this one's.
            needed, counters = self._counters.rounds_begun - bound, self._counters
            with self._timed("blocked_seconds"):
                yield from counters.wait(lambda: counters.min_rounds_begun >= needed)

    @property
    def awaited(self) -> int | None:
        """With a staleness bound, a step waits until it hears how far the slowest worker is."""
        return None if self.settings.staleness_bound is None else 0

    def can_assist(self, awaited: int) -> bool:
        return not self._counters.in_flight or self._counters.has_news()

    def assist(self) -> None:
        self._counters.advance(asks=True)

    def _begin(self) -> Sequence[Change]:
        """y <- y + (s - the last y) / n, shard by shard, while this worker goes on."""
        sent, pulled, last_pulled = self._sent, self._pulled, self._last_pulled
        with self._timed("communication_seconds"):
            self.parameters.copy_to(sent)

        def push(y: torch.Tensor, place: slice) -> bool:
            y.add_(
                torch.sub(sent[place], last_pulled[place], out=pulled[place]),
                alpha=1 / self.communicator.size,
            )
            pulled[place] = y
            return True

        self._record("begin", push=self._num_exchanges)
        assert self._servers is not None
        changes = self._servers.change(push)
        self.stats.messages += len(changes)
        self.stats.bytes_sent += sent.nbytes
        return changes

    def _apply(self) -> None:
        """x <- x + y - s"""
        assert self._servers is not None
        with self._timed("communication_seconds"), torch.no_grad():
            if not math.isfinite(float(self._pulled.sum())):
                raise FloatingPointError(
                    f"the parameters that rank {self.communicator.rank} has pulled in its step {self._step_number} are "
                    "not finite: look for another rank's first error"
                )
            moved = torch.sub(self._pulled, self._sent, out=self._sent)
            self.parameters.add_(moved.to(self.parameters.device))
        self._pulled, self._last_pulled = self._last_pulled, self._pulled
        for change in self._servers.what_changed():
            self._record("change", **change)
        self._record("take", push=self._num_exchanges)
        self.stats.distributions["push_steps"][self._exchanges.steps_since_start] += 1

    # -- the end ---------------------------------------------------------------------------------------------------

    def _drain(self) -> Waits[None]:
        """Nobody is to wait for the steps of a worker that takes none; its last ones come to the servers."""
        self._counters.rounds_begun = _MORE_THAN_ANY
        yield from self._exchanges.drain()
        if self._servers is not None and self._has_unpushed_change():
            self._exchanges.start()
            yield from self._exchanges.complete()

    def _has_unpushed_change(self) -> bool:
        """Whether the user has written parameters after the last push. Without that, x is y up to rounding."""
        pulled = self._last_pulled.to(self.parameters.device)
        precision = max(torch.finfo(buffer.dtype).eps for buffer in self.parameters.buffers)
        return self.parameters.squared_distance(pulled) > (4 * precision * float(pulled.norm())) ** 2

    def _settle(self) -> Waits[None]:
        """x <- y: all hold the same, without a rounding error."""
        if self._servers:
            yield from self._wait_for(self._servers.read(self._last_pulled))
            self.parameters.copy_from(self._last_pulled.to(self.parameters.device))
            self._record("settle")

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        yield  # after `finish()` all hold the servers' parameters

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        self._set_servers()

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._set_servers()

    def _set_servers(self) -> None:
        """y <- x, which all hold alike; before anyone pushes."""
        if self._servers:
            self.parameters.copy_to(self._last_pulled)
            self._servers.set(self._last_pulled)

    def close(self) -> None:
        super().close()
        if self._servers:
            self._servers.free()
