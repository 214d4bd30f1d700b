"""Algorithms whose workers stay identical: all update by mean gradients, at mean rates, in rounds of all ranks.

Owns what is the same in all of these: the optimizer's step, what is noted of a round, and one worker alone. What is
averaged, and when it is applied, is the page's (`pipesgd`, `powersgd`). SGD-AR sends while `backward()` still runs, and
has its own ways.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.components.control_counters import ControlCounters, check_num_ranks
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Communicator

if TYPE_CHECKING:
    from typing_extensions import Unpack


class GradientAveraging(Algorithm):
    """One rank of such an algorithm.

    Raises:
        ValueError: more ranks than a `ControlCounters` counts.
    """

    replicas_are_identical = True

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        check_num_ranks(type(self).__name__, communicator.size)
        self._round = 0  # the first that has not been applied
        self._learning_rate_check = LearningRateCheck(communicator.rank)

    def _skip_step(self) -> None:
        """The others' round needs this rank's part, without a gradient."""
        self._step(0)

    def _take_optimizer_step(self) -> None:
        """Between several ranks the gradients were unscaled, and what is not finite left out, before they were sent."""
        if self.communicator.size == 1:
            super()._take_optimizer_step()
            return
        self.updater.clip()
        self.updater.step_optimizer()

    def _take_alone(self, num_samples: int) -> None:
        """The step of one worker, which waits for nobody: plain SGD."""
        self._local_update()
        self._round += 1
        self._num_steps += 1
        self._take_note(ControlCounters(num_samples, stop_wanted=int(self._stop_wanted)))

    def _take_note(self, told: ControlCounters, own_rate: float = 0.0) -> None:
        """What all ranks have told in a round.

        Args:
            own_rate: that this one has told; 0: none.
        """
        if own_rate > 0.0:
            num_training = self.communicator.size - told.finishing
            self._learning_rate_check.look(own_rate, told.learning_rate / num_training, self._round)
        self.progress.agreed_samples += told.samples
        self.progress.stop_requested = self.progress.stop_requested or told.stop_wanted > 0

    @contextmanager
    def _computing(self) -> Iterator[None]:
        """On what travels: in its own precision, also in a loop that has autocast around its steps."""
        device = self.parameters.parameters[0].device.type
        with self._timed("communication_seconds"), torch.autocast(device, enabled=False):
            yield

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        yield  # all workers hold the same parameters

    def _state(self) -> dict[str, Any]:
        return {"round": self._round}

    def _restore(self, state: dict[str, Any]) -> None:
        self._round = state["round"]
