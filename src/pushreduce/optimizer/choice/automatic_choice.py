"""What `auto`, `forecast` and `streaming` have in common in a script: the choice, its job, and how it is replaced.

`synchronous_choice.py` has the class of `auto`, and `timed_choice.py` has that of `forecast` and `streaming`. Under
each of these names, a choice in a loaded state continues as if the user had named its algorithm.
"""

from __future__ import annotations

import textwrap
from collections.abc import Collection
from typing import Any, NamedTuple

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import WHITENED, Candidate
from pushreduce.algorithms.auto.choice import Choice
from pushreduce.algorithms.auto.explanation import since_resuming
from pushreduce.algorithms.auto.facts import Job, Pace
from pushreduce.algorithms.auto.joining_choice import first_choice
from pushreduce.algorithms.base.initial_model import keeping
from pushreduce.algorithms.base.shares import Shares
from pushreduce.algorithms.worker.coordinator import without_autograd
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.keywords import settings_of
from pushreduce.optimizer.speed.meter import SpeedMeter
from pushreduce.optimizer.speed.step_clock import StepClock


class Chosen(NamedTuple):
    """A choice as plain data, which a saved state holds."""

    algorithm: str
    settings: dict[str, Any]
    reason: str

    @classmethod
    def of(cls, choice: Choice) -> Chosen:
        """Returns the part of a choice that is saved."""
        return cls(choice.candidate.algorithm, dict(choice.candidate.settings), choice.reason)

    def trains_like(self, other: Chosen) -> bool:
        """Returns whether both have the same algorithm and settings, whatever their reasons."""
        return self.algorithm == other.algorithm and self.settings == other.settings


class Takeover(NamedTuple):
    """What is known of a job when an algorithm takes over from DDP, or from a divided step's own mean."""

    job: Job
    meter: SpeedMeter | None


class AutomaticChoice:
    """Holds the choice by which a script's worker builds its algorithm. Each subclass has its own way to choose.

    Args:
        first: The choice with which training begins.
        job: The job whose batches the ranks divide, or that of a DDP script. It is None for other ranks.
        pace: The pace that the script asks for.
    """

    def __init__(
        self,
        communicator: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        first: Choice,
        job: Job | None = None,
        pace: Pace = "equal",
    ) -> None:
        self._communicator = communicator
        self._model = model
        self._optimizer = optimizer
        self._pace = pace
        self.chosen = Chosen.of(first)
        self.job = job
        self.is_final = True
        """Whether no step has yet to be timed for the choice."""
        self.is_adopted = False
        """Whether the choice comes from measurements or from a loaded state, so that a saved state must hold it."""
        self.is_resumed = False
        self.has_named_model = False
        """Whether the user has been told which model the job gives, and so of the `job`'s differences so far."""
        self.shares: Shares | None = None
        """The division of a script's batches."""
        self._is_new_to_meter = False

    def for_parameters(self, parameters: list[nn.Parameter]) -> Chosen:
        """Returns the choice for the parameters. A later optimizer may have taken some, or the script added more."""
        return self.chosen

    def divide_batches(self, worker: GuardedWorker) -> None:
        """Notes that the ranks divide the batches of one machine from now on. The caller then calls `describe`."""
        if self.job is None and not worker.sharded:
            self.job = Job()

    def describe(self, **entries: Any) -> None:
        """Sets entries of the `job`, if there is one."""
        if self.job is not None:
            self.job = self.job._replace(**entries)

    def keep_algorithm(self) -> None:
        """Gives up any further choice, because every rank computes all of each step, so that none can save time."""
        self.is_final = True

    def end_passes(self, num_rows: int = 1) -> None:
        """Is called after the passes of each step until the choice `is_final`, with this rank's number of rows."""

    def after_step(self, worker: GuardedWorker, clock: StepClock) -> None:
        """Is called after each step, and may replace the worker's algorithm."""

    def at_drain(self) -> None:
        """Is called on all ranks at the end of every drain."""

    def tell(self, meter: SpeedMeter) -> None:
        """Makes the meter measure afresh if a choice has been adopted since the last call."""
        if self._is_new_to_meter:
            self._is_new_to_meter = False
            meter.begin_choice(Candidate(self.chosen.algorithm, self.chosen.settings).period)

    def suits(self, saved: Chosen) -> bool:
        """Returns whether a saved choice has the pace that the script asks for now."""
        # Earlier releases took their own pace instead of dividing batches, and such a run continues that way.
        if self.job is not None:
            return True
        return self._communicator.size == 1 or saved.settings.get("pace", "equal") == self._pace

    def resume(self, worker: GuardedWorker, saved: Chosen, trained: Collection[str] = ()) -> None:
        """Returns to the choice in a state that is being loaded. It is collective, unless that choice is in use.

        Args:
            trained: The names of the parameters that the choice was made for. The script may unfreeze them later.
        """
        if self.is_final and saved.trains_like(self.chosen):
            return
        if worker.is_in_consensus:
            raise UsageError(
                "a state with another algorithm or other settings cannot be loaded inside consensus(): load it "
                "afterwards"
            )
        call = "load_state_dict() of a state with chosen settings"
        loaded = worker.coordinator.all_gather_object(call, tuple(saved), drains=[worker.algorithm.number])
        if any(choice[0] != saved.algorithm or choice[1] != saved.settings for choice in loaded):
            raise UsageError("the ranks have loaded states with different choices: load those of one run")
        self._adopt(worker, saved, "the loaded state keeps its choice: ", trained)

    def announce(self, worker: GuardedWorker, choice: Choice, when: str = "") -> None:
        """Prints a choice and switches the drained worker to it. It is collective."""
        # Comparing frozen weights between the ranks takes seconds per gigabyte. But a script may update them from the
        # trained ones, so they are known to be equal only if those have been.
        frozen: set[torch.Tensor] = {
            weight for weight in self._model.parameters() if not weight.requires_grad
        }
        with keeping(frozen if worker.algorithm.holds_shared_weights else set()):
            self._adopt(worker, Chosen.of(choice), when)
        if choice.warning:
            self._say(choice.warning)

    def _adopt(
        self, worker: GuardedWorker, chosen: Chosen, when: str = "", trained: Collection[str] = ()
    ) -> None:
        self.is_final = self.is_adopted = self._is_new_to_meter = True
        self.has_named_model = True
        self._say(f"{when}{chosen.reason}")
        before = self.chosen
        self.chosen = chosen
        if not chosen.trains_like(before):
            with worker.coordinator.lock, without_autograd():
                worker.rebuild(worker.parameters_with(trained))

    def _say(self, lines: str) -> None:
        if self._communicator.rank == 0:
            say_above_bars(
                textwrap.indent(since_resuming(lines) if self.is_resumed else lines, "pushreduce: ")
            )


class JoiningChoice(AutomaticChoice):
    """The choice of `streaming` for hosts that come and go. Their rounds measure the link, so the first is final."""

    def __init__(
        self, communicator: Communicator, model: nn.Module, optimizer: torch.optim.Optimizer, outer: str
    ) -> None:
        super().__init__(communicator, model, optimizer, first_choice(optimizer, outer), pace="own")

    def after_step(self, worker: GuardedWorker, clock: StepClock) -> None:
        """Prints the choice after the first step, because a loaded state may change it until then."""
        if clock.num_steps == 1:
            self._say(self.chosen.reason)

    def resume_whitened(self, worker: GuardedWorker) -> None:
        """Gives a host that has yet to join the outer step of a state that is being loaded."""
        if (leader := worker.live_leader) is not None and not leader.has_joined:
            self.chosen = Chosen.of(first_choice(self._optimizer, WHITENED))
            leader.change_outer_step(settings_of(self.chosen.algorithm, self.chosen.settings))
