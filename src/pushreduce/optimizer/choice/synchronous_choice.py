"""`auto` in a `DistributedOptimizer`, which is all-reduce SGD from the first step."""

from __future__ import annotations

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.choice import Choice, synchronous
from pushreduce.algorithms.auto.facts import Job
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.speed.step_clock import NUM_TIMED_STEPS, StepClock
from pushreduce.optimizer.speed.widths import line_of_one_host


class SynchronousChoice(AutomaticChoice):
    """The choice of `auto`. It neither measures nor communicates."""

    def __init__(
        self, communicator: Communicator, model: nn.Module, optimizer: torch.optim.Optimizer, job: Job | None
    ) -> None:
        candidate = synchronous(communicator)
        super().__init__(communicator, model, optimizer, Choice(candidate, ""), job)
        self._is_one_host = candidate is ALL_REDUCE

    def after_step(self, worker: GuardedWorker, clock: StepClock) -> None:
        """Says which model the ranks of a single host get, once the first steps have completed the `job`."""
        size = self._communicator.size
        if self._is_one_host and size > 1 and clock.num_steps == NUM_TIMED_STEPS and not self.is_adopted:
            self.has_named_model = True
            self._say(line_of_one_host(self.job, size))
