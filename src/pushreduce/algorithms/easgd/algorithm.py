"""EASGD, Elastic Averaging SGD (Zhang, Choromanska, LeCun 2015), which is EAMSGD if the optimizer has momentum.

The workers and a centre x~ pull each other closer. With n workers and alpha = beta / n, the synchronous form applies
equations 3a and 3b of the LASGD paper to all workers every `communication_period` steps:

    x_i <- x_i - gamma g(x_i) - alpha (x_i - x~)            the worker steps, and is pulled towards the centre
    x~  <- x~ + beta (mean_i x_i - x~)                      the centre is pulled towards the workers' mean

In the asynchronous form, each worker does this on its own schedule:

    e <- alpha (x_i - x~);   x~ <- x~ + e;   x_i <- x_i - gamma g(x_i) - e

In both forms, only gradients change sum_i x_i + x~. A pull starts as soon as x_i is known, and is in flight while
g(x_i) is computed. The centre is the model that is evaluated.

In the asynchronous form, the centre is sharded over ranks and updated under a lock. In the synchronous form, all
workers know the mean, so each keeps its own copy of the centre.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.sharded_vector import ShardedVector
from pushreduce.algorithms.easgd.settings import EASGDSettings
from pushreduce.algorithms.families.asynchronous import AsyncAlgorithm
from pushreduce.algorithms.families.weight_averaging import Fragment, WeightAveraging
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.locked_vectors import Change


class AsynchronousEASGD(AsyncAlgorithm):
    """One worker of asynchronous EASGD. It needs extra memory for three payloads and a shard of the centre.

    Args:
        settings: the communication period, beta, and the number of shards of the centre.

    See `Algorithm` for the other arguments.

    Raises:
        ValueError: on all ranks, if the communicator has no remote locks.
    """

    has_centre = True

    def _set_up_worker(self, settings: EASGDSettings | None, seed: int) -> None:
        super()._set_up_worker(settings, seed)
        self._exchanges = self._new_exchange_loop(self._begin, self._apply)
        self.settings = settings = settings or EASGDSettings()
        self._alpha = settings.moving_rate / self.communicator.size
        self._sent = self.parameters.new_host_payload()  # x_i at the start of a pull
        self._received = self.parameters.new_host_payload()  # e, or the centre after `finish()`
        self.parameters.copy_to(self._received)
        num_shards = settings.centre_shards or self.communicator.size
        self._centre = ShardedVector(self.communicator, self._received, num_shards)

    def _take_step(self, num_samples: int) -> Waits[None]:
        self._local_step(num_samples)
        period = self.settings.communication_period
        yield from self._exchanges.after_step(period=period, staleness=period)

    def _begin(self) -> Sequence[Change]:
        """Starts x~ <- x~ + e with e = alpha (x_i - x~), shard by shard, while this worker keeps computing."""
        sent = self._sent
        received = self._received
        alpha = self._alpha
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
        """Applies the pull: x_i <- x_i - e."""
        with self._timed("communication_seconds"), torch.no_grad():
            self.parameters.add_(self._received.to(self.parameters.device), alpha=-1.0)
            pieces = in_cpu_pieces(self._received)  # torch makes a float64 copy of the values that it sums.
            norms = [float(torch.linalg.vector_norm(piece, dtype=torch.float64)) for (piece,) in pieces]
            distance = math.hypot(*norms) / self._alpha
        if not math.isfinite(distance):
            raise FloatingPointError(
                f"the centre is not finite in step {self._step_number} of rank {self.communicator.rank}: "
                "look for a rank whose weights have diverged"
            )
        self.stats.gauges["centre_distance"] = distance
        for change in self._centre.trace_entries():
            self._record("change", **change)
        self._record("take", pull=self._num_exchanges)

    def part_of_centre(self) -> torch.Tensor:
        self._centre.peek(part := super().part_of_centre())
        return part

    # -- finishing -------------------------------------------------------------------------------------------------

    def _drain(self) -> Waits[None]:
        yield from self._exchanges.drain()

    def _settle(self) -> Waits[None]:
        """Reads the final centre, before any rank resumes training."""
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


class SynchronousEASGD(WeightAveraging):
    """One worker of synchronous EASGD. It needs extra memory for three payloads.

    The `settings` give the communication period and beta. See `Algorithm` for the other arguments.

    Every worker keeps an identical copy of the centre. The base class runs the all-reduce and drains it in `finish()`.
    """

    has_centre = True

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
        self.settings = settings
        period = settings.communication_period
        super().__init__(
            model, optimizer, communicator, rounds_per_step=1 / period, alone_is_mean=False, **shared
        )
        self._alpha = settings.moving_rate / communicator.size
        self._steps_since = 0  # The steps since the last all-reduce, or since the start, where x_i = x~.
        self._centre = self.parameters.new_payload()  # x~
        self.parameters.copy_to(self._centre)
        self._samples_before = 0  # The agreed samples at the last pull.

    def _after_local_step(self) -> None:
        """Applies the mean in flight, and starts the next all-reduce at the end of a period."""
        self._steps_since += 1
        if self._in_flight:
            self._synchronise()
        if self._steps_since == self.settings.communication_period:
            self._send()

    def _send(self, *, finishing: bool = False) -> None:
        super()._send(finishing=finishing)
        self._steps_since = 0

    def _apply_mean(self, fragment: Fragment) -> None:
        """Sets x_i <- x_i - alpha (s - x~) and x~ <- x~ + beta (mean_i s_i - x~), where s is the x_i that was sent.

        It does nothing if no rank has taken a step since the last pull, so that `finish()` is idempotent.
        """
        if self.progress.agreed_samples == self._samples_before:
            return
        self._samples_before = self.progress.agreed_samples
        pull = fragment.sent.sub_(self._centre)
        self._late_reads.add(
            pull.square().sum(dtype=torch.float64),
            lambda square: self.stats.gauges.update(centre_distance=math.sqrt(square)),
        )
        self.parameters.add_(pull, alpha=-self._alpha)
        self._centre.lerp_(fragment.mean, self.settings.moving_rate)

    def part_of_centre(self) -> torch.Tensor:
        return self._centre.cpu() / self.communicator.size

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        """Temporarily replaces the parameters by the centre, which is identical on all workers."""
        assert not self._in_flight  # The payload's memory must be free.
        own = self._fragments[0].sent
        self.parameters.copy_to(own)
        self.parameters.copy_from(self._centre)
        try:
            yield
        finally:
            self.parameters.copy_from(own)

    def _state(self) -> dict[str, Any]:
        return {
            **super()._state(),
            "steps_since": self._steps_since,
            "samples_before": self._samples_before,
            "centre": self._centre,
        }

    def _restore(self, state: dict[str, Any]) -> None:
        steps_since = state["steps_since"]
        samples_before = state["samples_before"]
        centre = state["centre"]
        super()._restore(state)
        self._steps_since = steps_since
        self._samples_before = samples_before
        self._centre.copy_(centre)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._samples_before = samples
        self.parameters.copy_to(self._centre)
