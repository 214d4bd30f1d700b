"""Measures the speed at which all ranks take the steps of one optimizer."""

from __future__ import annotations

import math

from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.optimizer.speed.exchange import LapExchange
from pushreduce.optimizer.speed.laps import Lap
from pushreduce.optimizer.speed.report import MIN_MEASURED_SECONDS, Measurement, report_of
from pushreduce.optimizer.speed.step_clock import StepClock

_MIN_STEPS = 4
"""The fewest steps of a choice whose speed is reported."""
_MEMORY_SECONDS = 120.0
"""The time after which a step's weight in the recent speed has fallen to 1 / e."""


class SpeedMeter:
    """Exchanges the laps of a clock between the ranks, and gives the results to the report.

    The constructor is collective. Call `after_step` after each of the clock's steps, and `at_drain` in each drain.
    """

    def __init__(self, coordinator: Coordinator, clock: StepClock) -> None:
        self.clock = clock
        self._time = coordinator.communicator.clock
        self._report = report_of(coordinator)
        self._whole = Measurement([Lap()] * coordinator.communicator.size)
        self._exchange = LapExchange(coordinator, f"laps.{len(self._report.measurements)}", self._take_lap)
        self._report.measurements.append(self._whole)
        self._recent: list[Lap] = []
        """The sum of the laps since the last choice, in which older ones count less. It is empty until the first."""
        self._steps_to_wait = math.inf
        """The steps that must still be measured before the speed of the present choice is known."""
        self._seconds_to_wait = 0.0
        self._is_new_choice = False
        self.speed_up: float | None = None
        """The recent speed-up over the fastest host alone, once it has been measured."""

    def begin_choice(self, period: int = 1) -> None:
        """Measures afresh, because the algorithm is now settled. `period` is the number of steps of its cycle."""
        self._recent = []
        self._steps_to_wait = max(_MIN_STEPS, period)
        self._seconds_to_wait = MIN_MEASURED_SECONDS
        self._is_new_choice = True
        self.speed_up = None

    def begin_named_algorithm(self) -> None:
        """Works like `begin_choice`, for an algorithm that the user has chosen."""
        self._report.is_algorithm_named = True
        self.begin_choice()

    def after_step(self) -> None:
        """Counts a step."""
        whole = self._whole
        whole.num_steps += 1
        whole.ended_at = self._time.now()
        if whole.num_steps == 1:  # The first step includes the start-up, and a warm-up.
            whole.began_at = whole.ended_at
            self.clock.take_lap()
        elif (laps := self._exchange.after_step()) is not None:
            self._add(laps)

    def at_drain(self) -> None:
        """Counts all steps so far. It is collective."""
        laps = self._exchange.at_drain()
        if self._whole.num_steps:
            self._add(laps)

    def _take_lap(self) -> tuple[Lap, list[float]]:
        """Ends the clock's lap. That of a finished model leaves out the training of those that have followed it."""
        is_over = any(other.began_at > self._whole.ended_at for other in self._report.measurements)
        return self.clock.take_lap_of_steps() if is_over else self.clock.take_lap()

    def _add(self, laps: list[Lap]) -> None:
        """Adds the laps to the totals, and reports the speed if it is known."""
        self._whole.laps = [total.plus(lap) for total, lap in zip(self._whole.laps, laps, strict=True)]
        if not self._recent:  # The first lap of a choice includes its measurements and its warm-up.
            self._recent = [Lap()] * len(laps)
            return
        decay = math.exp(-laps[0].seconds / _MEMORY_SECONDS)
        self._recent = [total.times(decay).plus(lap) for total, lap in zip(self._recent, laps, strict=True)]
        self._steps_to_wait -= laps[0].steps
        self._seconds_to_wait -= laps[0].seconds
        recent = self._report.compare(self._recent)
        if recent is not None and self._steps_to_wait <= 0 and self._seconds_to_wait <= 0:
            self.speed_up = recent.speed_up if self._report.has_other_hosts else None
            self._report.show(recent, is_new_choice=self._is_new_choice)
            self._is_new_choice = False
