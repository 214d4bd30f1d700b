"""Measures the speed of the default step, and tells the user which model the job gives."""

from __future__ import annotations

from typing import Any

import torch

from pushreduce.algorithms.auto.explanation import since_resuming
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base.shares import Shares, Stepper
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.algorithms.worker.direct import can_send_directly
from pushreduce.algorithms.worker.utilisation import UtilisationMeter
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer.speed.fastest_host import FastestHostWatch
from pushreduce.optimizer.speed.meter import SpeedMeter
from pushreduce.optimizer.speed.step_clock import NUM_TIMED_STEPS, StepClock, steps_in_state
from pushreduce.optimizer.speed.widths import line_of_one_host, report_width


class Progress:
    """Follows the steps of a `MeanGradient`, and never changes one. The constructor is collective.

    Args:
        is_automatic: Whether the user has left the number of bits to pushreduce.
    """

    def __init__(
        self, coordinator: Coordinator, shares: Shares, device: torch.device, *, is_automatic: bool
    ) -> None:
        self._ranks = ranks = coordinator.communicator
        self._shares = shares
        self._is_automatic = is_automatic
        self.job: Job | None = Job()
        self.has_named_model = not is_automatic
        """Whether no line will yet say which model the job gives."""
        self.is_resumed = False
        self.clock = StepClock(coordinator.stopwatch, device)
        self.meter = SpeedMeter(coordinator, self.clock) if can_send_directly(ranks) else None
        if self.meter is not None and not is_automatic:
            self.meter.begin_named_algorithm()
        self.fastest_host = FastestHostWatch()
        self._utilisation = UtilisationMeter(ranks.size)
        self._utilisation.batch_share = lambda: shares.recent_shares[ranks.rank]

    def describe(self, **entries: Any) -> None:
        """Sets entries of the `job`."""
        assert self.job is not None
        self.job = self.job._replace(**entries)

    def begin_training(self, optimizer: torch.optim.Optimizer) -> None:
        """Notes that the first step begins, which may follow those of a loaded state."""
        self.clock.num_earlier_steps = self.clock.num_earlier_steps or steps_in_state(optimizer)
        self.is_resumed = self.clock.num_earlier_steps > 0
        account_of(self._ranks).begin("training")

    def end_step(self, stepper: Stepper) -> None:
        """Counts a step, and prints any news."""
        ranks = self._ranks
        self.clock.end_step(waits_for_gpu=False)
        self._utilisation.count_step(stepper.stats.blocked_seconds)
        self.fastest_host.add_step(stepper, self._shares)
        is_new_width = report_width(stepper, self.job, self._say)
        self.has_named_model |= is_new_width
        # The first steps complete the `job`.
        if self._is_automatic and ranks.local_size == ranks.size and self.clock.num_steps == NUM_TIMED_STEPS:
            self.has_named_model = True
            self._say(line_of_one_host(self.job, ranks.size))
        if self.meter is not None:
            if is_new_width:
                self.meter.begin_choice()
            self.meter.after_step()
            self._utilisation.speed_up = self.meter.speed_up

    def settle(self) -> None:
        """Counts the last steps of all ranks in the speed. It is collective."""
        if self.meter is not None:
            self.meter.at_drain()

    def _say(self, line: str) -> None:
        if self._ranks.rank == 0:
            say_above_bars(f"pushreduce: {since_resuming(line) if self.is_resumed else line}")
