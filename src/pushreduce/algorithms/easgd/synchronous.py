"""Synchronous EASGD: the equations of `algorithm.py` for all workers at once, by an all-reduce of the weights.

Every worker keeps the centre, and moves it alike. The all-reduce and the end are `weight_averaging.py`'s.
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
    """EASGD in which all pull together; memory beside the model: three payloads.

    Args: those of `WeightAveraging`, and
        settings: the period and beta.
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
        self._steps_since = 0  # the last all-reduce began, or the beginning, where x_i is x~
        self._centre = self.parameters.new_payload()  # x~
        self.parameters.copy_to(self._centre)
        self._samples_before = 0  # agreed on until the last pull

    def _step(self, num_samples: int) -> None:
        self._local_update()
        self._count_step(num_samples)
        self._after_local_step()

    def _after_local_step(self) -> None:
        """After x_i <- x_i - gamma g(x_i)."""
        self._steps_since += 1
        if self._in_flight:
            self._synchronise()
        if self._steps_since == self.settings.communication_period:
            self._send()

    def _send(self, *, finishing: bool = False) -> None:
        super()._send(finishing=finishing)
        self._steps_since = 0

    def _apply_mean(self, fragment: Fragment) -> None:
        """x_i <- x_i - alpha (s - x~), with s the x_i that was sent;  x~ <- x~ + beta (mean_i s_i - x~)

        Not in rounds of `finish()` before which nobody has taken a step: who finishes twice is where he was.
        """
        if self.progress.agreed_samples == self._samples_before:
            return
        self._samples_before = self.progress.agreed_samples
        pull = fragment.sent.sub_(self._centre)
        self.stats.gauges["centre_distance"] = math.sqrt(float(pull.square().sum(dtype=torch.float64)))
        self.parameters.add_(pull, alpha=-self._alpha)
        self._centre.lerp_(fragment.mean, self.settings.moving_rate)

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        """The centre, which all workers hold alike."""
        assert not self._in_flight  # the payload is free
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
