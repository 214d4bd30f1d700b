"""Synchronous EASGD, which applies the equations of `algorithm.py` to all workers at once by all-reducing the weights.

Every worker keeps an identical copy of the centre. The base class runs the all-reduce and drains it in `finish()`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.easgd.settings import EASGDSettings
from pushreduce.algorithms.families.weight_averaging import Fragment, WeightAveraging
from pushreduce.communication.interface.communicator import Communicator

if TYPE_CHECKING:
    from typing_extensions import Unpack


class SynchronousEASGD(WeightAveraging):
    """One worker of synchronous EASGD. It needs extra memory for three payloads.

    The `settings` give the communication period and beta. See `Algorithm` for the other arguments.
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

    def _step(self, num_samples: int) -> None:
        self._local_update()
        self._count_step(num_samples)
        self._after_local_step()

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
        steps_since, samples_before, centre = state["steps_since"], state["samples_before"], state["centre"]
        super()._restore(state)
        self._steps_since, self._samples_before = steps_since, samples_before
        self._centre.copy_(centre)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._samples_before = samples
        self.parameters.copy_to(self._centre)
