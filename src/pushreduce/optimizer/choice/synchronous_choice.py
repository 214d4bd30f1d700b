"""`auto` in a script: all-reduce SGD from the first step, unless the fastest host alone proves to be faster."""

from __future__ import annotations

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.choice import Choice, choose_fastest_host, synchronous
from pushreduce.algorithms.auto.explanation import limits_of, result_of
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base.shares import StepTime
from pushreduce.algorithms.worker.coordinator import RESTART
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.speed.fastest_host import FastestHostWatch
from pushreduce.optimizer.speed.step_clock import NUM_TIMED_STEPS, StepClock


class SynchronousChoice(AutomaticChoice):
    """The choice of `auto`. It neither measures nor communicates until a job has lost time to its fastest host."""

    def __init__(
        self, communicator: Communicator, model: nn.Module, optimizer: torch.optim.Optimizer, job: Job | None
    ) -> None:
        candidate = synchronous(communicator)
        super().__init__(communicator, model, optimizer, Choice(candidate, ""), job)
        self._is_one_host = candidate is ALL_REDUCE
        self._watch = None if self._is_one_host else FastestHostWatch()
        self._is_ready = self._are_all_ready = False

    def after_step(self, worker: GuardedWorker, clock: StepClock) -> None:
        """Leaves the job to its fastest host if it has lost time to it."""
        if self.is_adopted:
            return
        size = self._communicator.size
        # The first steps complete the `job`.
        if self._is_one_host and size > 1 and clock.num_steps == NUM_TIMED_STEPS:
            self.has_named_model = True
            self._say(
                f"the ranks of a single host average exactly, so you get {result_of(self.job)}"
                f"{limits_of(self.job, size)}"
            )
        if self._watch is None or self.shares is None:
            return
        self._watch.add_step(worker.algorithm, self.shares)
        if (step := self._watch.losing_step) is not None and not worker.is_in_consensus:
            self._leave_to_fastest(worker, clock, step)

    def _leave_to_fastest(self, worker: GuardedWorker, clock: StepClock, step: StepTime) -> None:
        self._is_ready = True
        # Unlike other calls, this one does not fail if some rank has run out of data and waits in `finish()`.
        worker.coordinator.barrier(RESTART, drains=[worker.algorithm.number])
        self._is_ready = False
        if not self._are_all_ready:
            return
        self._watch = None
        job = self.job or Job()
        steps_left = max(job.num_steps - clock.num_steps, 1)
        with worker.coordinator.stopwatch.setting_up():
            with worker.coordinator.lock:
                choice = choose_fastest_host(
                    self._communicator,
                    self._model,
                    self._optimizer,
                    worker.parameters,
                    job._replace(num_steps=steps_left),
                    step,
                )
            if choice is not None:
                self._announce(worker, choice, f"from step {clock.next_step} on, ")

    def at_drain(self) -> None:
        """Finds out whether all ranks are ready to leave the job to one host."""
        if self.is_adopted or self._watch is None or self.shares is None:
            return
        own = self._is_ready, self._watch.credit_seconds
        are_ready, all_credits = zip(*self._communicator.allgather(own), strict=True)
        self._are_all_ready = all(are_ready)
        # A rank that has served steps from inside a collective call has not counted them.
        if len(set(all_credits)) > 1 or any(are_ready) != self._are_all_ready:
            self._watch = FastestHostWatch()
            self._are_all_ready = False
