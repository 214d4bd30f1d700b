"""EASGD, Elastic Averaging SGD (Zhang, Choromanska, LeCun 2015), and EAMSGD where the optimizer has a momentum.

A centre x~ and the workers pull at each other. Of n workers, with alpha = beta / n (equations 3a and 3b of the LASGD
paper), all at once every `communication_period` steps:

    x_i <- x_i - gamma g(x_i) - alpha (x_i - x~)            a worker's step, in which it is pulled to the centre
    x~  <- x~ + beta (mean_i x_i - x~)                      the centre is pulled to the workers' mean

Asynchronously, each worker by itself when it is its turn, whatever the others do:

    e <- alpha (x_i - x~);   x~ <- x~ + e;   x_i <- x_i - gamma g(x_i) - e

Both leave sum_i x_i + x~ to gradients alone. A pull begins as soon as x_i is known, and travels while g(x_i) is
computed. The centre is the model that is evaluated.

Asynchronous (here) the centre lies in shards in the memory of ranks, and is changed under a lock; synchronous
(`synchronous.py`) every worker keeps a copy, since all know the mean.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.sharded_vector import ShardedVector
from pushreduce.algorithms.easgd.settings import EASGDSettings
from pushreduce.algorithms.easgd.synchronous import SynchronousEASGD
from pushreduce.algorithms.families.asynchronous import AsyncAlgorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change

if TYPE_CHECKING:
    from typing_extensions import Unpack


def easgd(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    communicator: Communicator,
    settings: EASGDSettings | None = None,
    **others: Any,
) -> Algorithm:
    """The one that the settings ask for; see `AsynchronousEASGD`."""
    settings = settings or EASGDSettings()
    form = SynchronousEASGD if settings.centre_update == "synchronous" else AsynchronousEASGD
    return form(model, optimizer, communicator, settings, **others)


class AsynchronousEASGD(AsyncAlgorithm):
    """EASGD at the workers' own pace; memory beside the model: two payloads and a shard of the centre.

    Args: those of `Algorithm`, and
        settings: the period, beta, and where the centre lies.

    Raises:
        ValueError: the MPI's windows cannot be used; on all ranks alike.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: EASGDSettings,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self._exchanges = self._new_exchange_loop(self._begin, self._apply)
        self.settings = settings
        self._alpha = settings.moving_rate / communicator.size
        self._sent = self.parameters.new_host_payload()  # x_i where a pull began
        self._received = self.parameters.new_host_payload()  # e; after `finish()` the centre
        self.parameters.copy_to(self._received)
        num_shards = settings.centre_shards or communicator.size
        self._centre = ShardedVector(communicator, self._received, num_shards)

    def _take_step(self, num_samples: int) -> Waits[None]:
        self._local_step(num_samples)
        period = self.settings.communication_period
        yield from self._exchanges.after_step(period=period, staleness=period)

    def _begin(self) -> Sequence[Change]:
        """x~ <- x~ + e with e = alpha (x_i - x~), shard by shard, while this worker goes on."""
        sent, received, alpha = self._sent, self._received, self._alpha
        with self._timed("communication_seconds"):
            self.parameters.copy_to(sent)

        def pull(shard: torch.Tensor, place: slice) -> bool:
            e = torch.sub(sent[place], shard, out=received[place]).mul_(alpha)
            shard.add_(e)
            return True

        self._record("begin", pull=self._num_exchanges)
        changes = self._centre.change(pull)
        self.stats.messages += len(changes)
        self.stats.bytes_sent += sent.nbytes
        return changes

    def _apply(self) -> None:
        """x_i <- x_i - e"""
        with self._timed("communication_seconds"), torch.no_grad():
            self.parameters.add_(self._received.to(self.parameters.device), alpha=-1.0)
            distance = float(torch.linalg.vector_norm(self._received, dtype=torch.float64)) / self._alpha
        if not math.isfinite(distance):
            raise FloatingPointError(
                f"the centre is not finite, as rank {self.communicator.rank} finds in its step {self._step_number}: "
                "look for a rank whose weights are not"
            )
        self.stats.gauges["centre_distance"] = distance
        for change in self._centre.what_changed():
            self._record("change", **change)
        self._record("take", pull=self._num_exchanges)

    # -- the end ---------------------------------------------------------------------------------------------------

    def _drain(self) -> Waits[None]:
        yield from self._exchanges.drain()

    def _settle(self) -> Waits[None]:
        """The centre as all know it, before anyone goes on."""
        yield from self._wait_for(self._centre.read(self._received))

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        self.parameters.copy_to(self._sent)
        self.parameters.copy_from(self._received.to(self.parameters.device))
        try:
            yield
        finally:
            self.parameters.copy_from(self._sent.to(self.parameters.device))

    def _state(self) -> dict[str, Any]:
        return {**super()._state(), "centre": self._received}

    def _restore(self, state: dict[str, Any]) -> None:
        centre = state["centre"]
        super()._restore(state)
        self._received.copy_(centre)
        self._centre.set(self._received)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self.parameters.copy_to(self._received)
        self._centre.set(self._received)

    def close(self) -> None:
        super().close()
        self._centre.free()
