"""`forecast` and `streaming` in a script, which choose their settings once, after a few steps have been timed.

Until then, `forecast` waits for the gradients as `auto` does, because only the first steps show whether a GPU has room
for a forecast. `streaming` begins with the settings for steps of one second. A script that unfreezes parameters has
another model, for which the choice is made anew.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import torch
from torch import nn

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import ALL_REDUCE, FORECAST, SCALED, WHITENED, is_lean
from pushreduce.algorithms.auto.choice import Choice, Chooser, synchronous
from pushreduce.algorithms.auto.facts import Job, Pace
from pushreduce.algorithms.auto.memory import FOR_FORECAST, UNLIMITED, held_copies
from pushreduce.algorithms.worker.coordinator import RESTART
from pushreduce.algorithms.worker.sharding import is_sharded
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice, Chosen
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.speed.step_clock import NUM_TIMED_STEPS, StepClock
from pushreduce.optimizer.speed.widths import bit_chooser_of

_ASSUMED_STEP_SECONDS = 1.0
_NUM_COSTLY_STEPS = 3
_COSTLY_WAIT_SECONDS = 0.25


class _Times(NamedTuple):
    """The seconds that a rank reports for a choice."""

    of_batch: float
    """The time that the rank would need for a whole divided batch. It is 0 until it has computed a part of one."""
    of_step: float


class TimedChoice(AutomaticChoice):
    """The choice of `forecast` or `streaming` among fixed hosts. The constructor is collective, and probes the link.

    Args:
        name: One of those two names.
        pace, outer: See `Chooser`.
    """

    def __init__(
        self,
        name: str,
        communicator: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        job: Job | None,
        pace: Pace = "equal",
        outer: str = SCALED,
    ) -> None:
        self._name = name
        with account_of(communicator).during("measurement"):
            self._chooser = chooser = Chooser(
                communicator, model, optimizer, pace=pace, outer=outer, is_sharded=is_sharded(model)
            )
            if job is not None and job.follows_ddp and chooser.room != UNLIMITED:
                chooser.memory.end_passes(held=0.0)  # A DDP script has run its first passes already.
                chooser.measure(has_trained=True)
        self._parameters: list[nn.Parameter] | None = None
        self._seconds_by_rank = [_ASSUMED_STEP_SECONDS] * communicator.size
        super().__init__(communicator, model, optimizer, Choice(synchronous(communicator), ""), job, pace)
        self.is_final = False
        self._has_begun = self._has_residuals = False
        self._num_timed = 0
        self._own_times: _Times | None = None
        self._times_by_rank: list[_Times | None] = []

    def for_parameters(self, parameters: list[nn.Parameter]) -> Chosen:
        """Returns the choice for the parameters. It is collective the first time, and if the script has added some."""
        has_grown = self._parameters is not None and not set(parameters) <= set(self._parameters)
        self._parameters = parameters
        if has_grown:
            # What was measured for a small head says little about a whole model.
            with account_of(self._communicator).during("measurement"):
                self._chooser.measure_new_model()
            self.chosen = self.chosen._replace(settings=self._chooser.placed(self.chosen.settings))
            if self._is_forecast and self._chooser.obstacle_to_forecast:  # It may no longer fit in memory.
                fallback = self._choose()
                self.chosen = Chosen.of(fallback)
                self._say(fallback.warning)
        if not self._has_begun and self._name == algorithms.STREAMING:
            self.chosen = Chosen.of(self._choose())
        return self.chosen

    @property
    def _is_forecast(self) -> bool:
        return self.chosen.settings.items() >= FORECAST.settings.items()

    @property
    def _held_copies(self) -> float:
        """The memory that the running algorithm occupies on a GPU, in copies of the weights."""
        return held_copies(self.chosen.algorithm, self.chosen.settings, has_residuals=self._has_residuals)

    def end_passes(self, num_rows: int = 1) -> None:
        """Notes the memory that the passes of a step have taken."""
        self._chooser.memory.end_passes(self._held_copies, num_rows)

    def after_step(self, worker: GuardedWorker, clock: StepClock) -> None:
        """Chooses when enough steps have been timed."""
        if self.is_final:
            return
        self._has_begun = True
        self._num_timed += 1
        bit_chooser = bit_chooser_of(worker.algorithm)
        self._has_residuals = bit_chooser is not None and bit_chooser.holds_residuals
        self._chooser.memory.end_step(self._held_copies)
        if self._num_timed < self._num_steps_to_time() or not (
            seconds := self._drain_and_gather(worker, clock)
        ):
            return
        self._seconds_by_rank = seconds
        self._chooser.job = self.job
        with worker.coordinator.stopwatch.setting_up():
            with worker.coordinator.lock, account_of(self._communicator).during("measurement"):
                self._chooser.measure(has_trained=True, held=self._held_copies)
            if self._num_timed < self._num_steps_to_time():  # The steps have left less room than was assumed.
                return
            with worker.coordinator.lock:
                choice = self._choose()
            self._communicator.explain_slow_link()
            self.announce(worker, choice)

    def _num_steps_to_time(self) -> int:
        """Returns how many steps to time before the choice is made.

        They are fewer if divided steps wait long for their gradients. A full GPU needs all of them, because its reserve
        shrinks with each peak that has been seen.
        """
        is_waiting = self.shares is not None and self.chosen.algorithm == ALL_REDUCE.algorithm
        is_costly = is_waiting and self._chooser.seconds_in_4_bits > _COSTLY_WAIT_SECONDS
        return _NUM_COSTLY_STEPS if is_costly and self._chooser.room.holds(FOR_FORECAST) else NUM_TIMED_STEPS

    def _drain_and_gather(self, worker: GuardedWorker, clock: StepClock) -> list[float]:
        """Returns each rank's time for a step or a whole global batch, or nothing if some rank is not ready."""
        of_batch = self.shares.own_speed.seconds_for(self.job.batch_size) if self.shares and self.job else 0.0
        self._own_times = _Times(of_batch, clock.typical_seconds() or clock.last_seconds)
        # Unlike other calls, this one does not fail if some rank has run out of data and waits in `finish()`.
        worker.coordinator.barrier(RESTART, drains=[worker.algorithm.number])
        self._own_times = None
        times = [of_rank for of_rank in self._times_by_rank if of_rank is not None]
        if not times or None in self._times_by_rank:
            return []
        # The steps of a rank without a part are short because it idles, so it counts as the slowest, as in `Shares`.
        slowest = max(of_rank.of_batch for of_rank in times)
        return [of_rank.of_batch or slowest or of_rank.of_step for of_rank in times]

    def at_drain(self) -> None:
        """Finds out whether all ranks are ready to choose."""
        if self.is_final:
            return
        times, counts = zip(*self._communicator.allgather((self._own_times, self._num_timed)), strict=True)
        self._times_by_rank = list(times)
        if len(set(counts)) > 1:  # All count again, so that they are ready in the same step.
            self._num_timed = 0

    def _adopt(
        self, worker: GuardedWorker, chosen: Chosen, when: str = "", trained: Collection[str] = ()
    ) -> None:
        self._has_begun = True
        if chosen.settings.get("outer") == WHITENED:  # A loaded choice keeps it after unfreezing.
            self._chooser.outer = WHITENED
        worker.at_growth = self._choose_again
        super()._adopt(worker, chosen, when, trained)

    def _choose_again(self) -> None:
        """Times further steps, because unfreezing has changed both the size of messages and the step time."""
        # A loaded choice of another kind stays, because the optimizer's states would not suit this one.
        is_of_method = (
            self._is_forecast if self._name == algorithms.FORECAST else is_lean(self.chosen.settings)
        )
        if self.is_final and is_of_method:
            self.is_final = False
            self._num_timed = 0

    def _choose(self) -> Choice:
        self._chooser.job = self.job
        return self._chooser.choose(self._name, self._seconds_by_rank, self._parameters)
