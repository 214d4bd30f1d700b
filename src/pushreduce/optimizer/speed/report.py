"""Tells the user the speed-up over the fastest host alone: if it is too low, during a long job, and at the end."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import psutil

from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer.speed.laps import Comparison, Delay, Lap, is_low
from pushreduce.optimizer.speed.wording import EXCLUDING, describe, remedy_for, speed_text, time_text

MIN_MEASURED_SECONDS = 3.0
"""The least training time from which a speed-up is reported."""
_SECONDS_OF_LONG_JOB = 300.0
"""The training time after which the user learns a useful speed-up without waiting for the last line."""
_PASSING_SECONDS = 60.0
"""The time for which a job that was fast enough may be slow without using up the one warning."""


@dataclass
class Measurement:
    """All that has been measured of one optimizer's steps."""

    laps: list[Lap]
    """The sum of each rank's laps that have arrived."""
    num_steps: int = 0
    """This rank's steps, including those that are in no such lap."""
    began_at: float = 0.0
    ended_at: float = 0.0


class SpeedReport:
    """Prints the lines about a job's speed on rank 0, if the job has several hosts. The constructor is collective."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._ranks = ranks = coordinator.communicator
        self._ranks_on_host = ranks.allgather(ranks.local_size)
        self.has_other_hosts = ranks.local_size < ranks.size
        self._speaks = self.has_other_hosts and ranks.rank == 0
        self.measurements: list[Measurement] = []
        self.is_algorithm_named = False
        """Whether the user has chosen the algorithm's settings."""
        self._has_warned = False
        self._useful_at = 0.0
        """The last time at which the recent speed-up was high enough."""
        self._has_shown_speed = False
        if self._speaks and ranks.is_real:
            shutdown.before_shut_down(self.conclude)

    def compare(self, laps: Sequence[Lap]) -> Comparison | None:
        """Compares one lap of each rank with the fastest host alone, unless they have no steps to compare."""
        has_steps = all(lap.steps and lap.seconds > 0 for lap in laps) and any(lap.work for lap in laps)
        return Comparison(laps, self._ranks_on_host) if has_steps else None

    def show(self, recent: Comparison, *, is_new_choice: bool) -> None:
        """Prints the recent speed once if the job proves to be long, and warns once if it is too low."""
        now = self._ranks.clock.now()
        speed = speed_text(recent.speed_up, recent)
        if not is_low(recent.speed_up):
            self._useful_at = now
        is_lasting = is_new_choice or now >= self._useful_at + _PASSING_SECONDS
        if is_low(recent.speed_up) and is_lasting and not self._has_warned:
            delays = recent.delays()
            if is_low(recent.seconds_alone / (recent.seconds - delays[Delay.MEASURING])):
                del delays[Delay.MEASURING]  # A longer job would not help, so the user needs another remedy.
            self._warn(f"the hosts train at only {speed}", recent, delays)
            self._has_shown_speed = True
        elif not self._has_shown_speed and self._seconds_measured() >= _SECONDS_OF_LONG_JOB:
            self._say(f"the hosts train at {speed}")
            self._has_shown_speed = True

    def _seconds_measured(self) -> float:
        return max(measurement.laps[0].seconds for measurement in self.measurements)

    def conclude(self) -> None:
        """Prints the last line, with the job's time, its speed-up and its largest delay. It does not communicate."""
        if shutdown.has_failed() or not any(measurement.num_steps for measurement in self.measurements):
            return
        seconds, agent_seconds = self._seconds_of_job()
        is_restart = has_agent() and client().assignment.is_restart
        line = f"{'since its last restart, ' if is_restart else ''}the job took {time_text(seconds)}"
        phases = self._phases()
        if sum(comparison.seconds for comparison, _ in phases) < MIN_MEASURED_SECONDS:
            self._say(f"{line}, which is too short to measure a speed-up")
            return
        seconds_alone, delays = self._compare_job(seconds, agent_seconds, phases)
        longest, _ = phases[0]
        speed_up = seconds_alone / seconds
        if is_low(speed_up) and not self._has_warned:
            effect = "made this job longer" if speed_up < 1 else "hardly shortened this job"
            self._warn(f"the other hosts have {effect}", longest, delays)
        largest = max(delays, key=delays.__getitem__)
        advice = f". To avoid that, {EXCLUDING}" if largest is Delay.FILES else ""
        delay = f"{time_text(min(delays[largest], seconds))}, was {self._describe(largest, longest)}"
        self._say(f"{line}, at {speed_text(speed_up, longest)}. Its largest delay, {delay}{advice}")

    def _compare_job(
        self, seconds: float, agent_seconds: float, phases: Sequence[tuple[Comparison, float]]
    ) -> tuple[float, dict[Delay, float]]:
        """Returns the time that the fastest host alone would need for the whole job, and the job's delays."""
        stopwatch = self._coordinator.stopwatch
        stopwatch.book_copying()
        totals = stopwatch.read()
        # One machine would do all that this rank has done for the script, and the other ranks' work too.
        in_script = seconds - agent_seconds - totals.overhead - stopwatch.cores_at_start
        seconds_alone = in_script
        delays: defaultdict[Delay, float] = defaultdict(float, {Delay.SHARED_CORES: stopwatch.cores_at_start})
        in_steps = Lap()
        for comparison, factor in phases:
            own = comparison.laps[0].times(factor)
            in_steps = in_steps.plus(own)
            seconds_alone += factor * comparison.seconds_alone - own.in_script
            for delay, delay_seconds in comparison.delays().items():
                delays[delay] += factor * delay_seconds
        longest, _ = phases[0]
        last_evaluation = max(totals.divided_evaluation - in_steps.divided_evaluation, 0.0)
        if own_share := self._ranks.local_size * longest.laps[0].work / longest.work:
            seconds_alone += last_evaluation * (1 / own_share - 1)
        outside_steps = seconds - in_steps.seconds - last_evaluation - stopwatch.cores_at_start
        script_outside_steps = in_script - in_steps.in_script - last_evaluation
        outside_steps -= totals.files - in_steps.files
        delays[Delay.FILES] = totals.files
        delays[Delay.START_UP] += outside_steps - (1 - longest.divisible_share) * script_outside_steps
        return seconds_alone, delays

    def _phases(self) -> list[tuple[Comparison, float]]:
        """Returns the comparison of each phase of the job, longest first, with the factor that extends it to all steps.

        Of several optimizers that have taken turns in one loop, one stands for all.
        """
        counted: list[Measurement] = []
        phases = []
        for candidate in sorted(self.measurements, key=lambda measurement: -measurement.laps[0].seconds):
            overlaps = any(
                candidate.began_at < other.ended_at and other.began_at < candidate.ended_at
                for other in counted
            )
            if not overlaps and (comparison := self.compare(candidate.laps)):
                counted.append(candidate)
                phases.append((comparison, candidate.num_steps / candidate.laps[0].steps))
        return phases

    def _seconds_of_job(self) -> tuple[float, float]:
        """Returns the time since the user's command, and the part of it that has passed before the script's start."""
        if not has_agent():
            launching = _seconds_of_torchrun() if self._ranks.is_real else 0.0
            return launching + account_of(self._ranks).costs().total.seconds, launching
        assignment = client().assignment
        return (
            time.monotonic() - assignment.job_began_at,
            assignment.script_began_at - assignment.job_began_at,
        )

    def _warn(self, finding: str, comparison: Comparison, delays: Mapping[Delay, float]) -> None:
        self._has_warned = True
        largest = max(delays, key=delays.__getitem__)
        self._say(
            f"warning: {finding}. The largest delay is {self._describe(largest, comparison)}: "
            f"{remedy_for(largest, is_algorithm_named=self.is_algorithm_named)}"
        )

    def _describe(self, delay: Delay, comparison: Comparison) -> str:
        rendezvous = client().rendezvous if has_agent() else None
        has_labels = rendezvous is not None and len(rendezvous.hosts) == self._ranks.size
        return describe(delay, comparison, rendezvous.hosts if rendezvous and has_labels else ())

    def _say(self, line: str) -> None:
        if self._speaks:
            say_above_bars(f"pushreduce: {line}")


def _seconds_of_torchrun() -> float:
    """Returns the time that torchrun has taken to start this process, or 0 if it has not, or has restarted it."""
    process = psutil.Process()
    launcher = process.parent() if os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0" else None
    return 0.0 if launcher is None else float(process.create_time() - launcher.create_time())


def report_of(coordinator: Coordinator) -> SpeedReport:
    """Returns the report of a coordinator's ranks. The first call is collective."""
    attributes = vars(coordinator)  # It is stored there so that both are freed together.
    if "_speed_report" not in attributes:
        attributes["_speed_report"] = SpeedReport(coordinator)
    report: SpeedReport = attributes["_speed_report"]
    return report
