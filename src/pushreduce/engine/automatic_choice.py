"""Runs `auto`: it times the steps, asks the `Chooser`, and applies the result.

A caller that can run its model on demand, as `pushreduce train` can, chooses before training, by trial steps that leave
the model unchanged.

A script's step time is known only once it trains, so it starts with the choice for steps of one second. After a few
steps, the ranks choose again with the measured time, and replace the algorithm if the result differs.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from statistics import fmean, median_low
from typing import Any, Literal, NamedTuple

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.choice import Choice, Chooser
from pushreduce.algorithms.auto.sharded_choice import ShardedChooser
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.devices.gpus import synchronise
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.engine.collectives.coordinator import RESTART, without_autograd
from pushreduce.engine.guards.backward_hook import BackwardHook
from pushreduce.engine.guards.rank_local import without_local
from pushreduce.engine.guards.restart import broadcast_optimizer_state
from pushreduce.engine.guards.worker import GuardedWorker
from pushreduce.engine.sharding import is_sharded
from pushreduce.engine.step_timer import StepTimer

_ASSUMED_STEP_SECONDS = 1.0
_LONG_PASS_SECONDS = 1.0


def choose_by_trial(
    communicator: Communicator,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    passes: Iterator[Callable[[], None]],
    *,
    passes_per_step: int,
    pace: Literal["equal", "any"] = "equal",
    peak_for: Callable[[int], float] | None = None,
) -> Choice:
    """Measures the link and the step time, and returns the same choice on all ranks. It is collective.

    Args:
        optimizer: An optimizer at its peak learning rate, which cannot be used afterwards.
        passes: Yields functions that each run one forward and backward pass on a batch that is already loaded.
        pace: See `Chooser`.
        peak_for: Returns the peak learning rate for a choice's `num_fast_ranks`, if that changes it.
    """
    chooser, device = _chooser_for(communicator, model, optimizer, pace), next(model.parameters()).device

    def seconds_of(action: Callable[[], object]) -> float:
        start = communicator.clock.now()
        action()
        synchronise(device)
        return communicator.clock.now() - start

    def time_update() -> float:
        optimizer.zero_grad(set_to_none=False)  # Even a learning rate of 0 would pass on an overflow.
        return seconds_of(optimizer.step)

    def time_pass() -> float:
        model.zero_grad()
        return seconds_of(next(passes))

    def is_long(pass_seconds: float) -> bool:
        """A long pass dominates the step, and a CPU needs no update to show its peak memory."""
        # The ranks that share a model must make equally many passes, whatever their clocks say.
        return device.type == "cpu" and pass_seconds > _LONG_PASS_SECONDS and not is_sharded(model)

    def time_first_step() -> float:
        return passes_per_step * seconds if is_long(seconds := time_pass()) else 0.0

    def time_step() -> float:
        if is_long(seconds := time_pass()):
            return passes_per_step * seconds
        time_update()  # The first update only warms up.
        return passes_per_step * fmean([seconds, seconds_of(next(passes))]) + time_update()

    def choose(seconds_by_rank: list[float]) -> Choice:
        return chooser.choose(max(seconds_by_rank), seconds_by_rank=seconds_by_rank)

    if communicator.size == 1:
        return chooser.choose(0.0)
    for group in optimizer.param_groups:
        group["lr"] = 0.0
    model.train()
    with _keeping_buffers(model):
        seconds_by_rank = agree(communicator, time_first_step)
        # The first pass includes a warm-up, so it is enough only if half its time would lead to the same choice. A
        # wrong choice of all-reduce SGD would cost too much to take that risk.
        choices = {
            choose([share * each for each in seconds_by_rank]).candidate.options for share in (0.5, 1.0)
        }
        choices.add(
            choose([max(seconds_by_rank)] * communicator.size).candidate.options
        )  # Warm-ups differ too.
        is_unsure = len(choices) > 1 or choose(seconds_by_rank).num_fast_ranks
        if is_unsure or ALL_REDUCE.options in choices or not all(seconds_by_rank):
            seconds_by_rank = agree(communicator, time_step)
    model.zero_grad()
    optimizer.state.clear()
    if peak_for is not None and (num_fast_ranks := choose(seconds_by_rank).num_fast_ranks):
        chooser.learning_rate = peak_for(num_fast_ranks)
    chooser.measure(has_trained=True)
    return chooser.with_warning(choose(seconds_by_rank), seconds_by_rank)


def _chooser_for(
    communicator: Communicator,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    pace: Literal["equal", "own", "any"],
) -> Chooser:
    return (ShardedChooser if is_sharded(model) else Chooser)(communicator, model, optimizer, pace=pace)


@contextmanager
def _keeping_buffers(model: nn.Module) -> Iterator[None]:
    buffers = [(each, each.clone()) for each in model.buffers()]
    yield
    for buffer, before in buffers:
        buffer.copy_(before)


class Chosen(NamedTuple):
    """A choice as plain data, which a saved state holds."""

    algorithm: str
    settings: dict[str, Any]
    reason: str


class _PassCounter:
    """Counts the backward passes outside `no_sync()`. Under all-reduce SGD, each of them would send all gradients."""

    def __init__(self, worker: GuardedWorker) -> None:
        self._worker, self._count = worker, 0
        self.by_step: list[int] = []
        trainable = [each for each in worker.parameters if each.requires_grad]
        self.hook = BackwardHook(trainable, -1, lambda: False, lambda _: None, self._after_backward)

    def end_step(self) -> None:
        self.by_step.append(self._count)
        self._count = 0

    def _after_backward(self) -> None:
        worker = self._worker
        self._count += worker.syncs_after_backward and worker.coordinator.communicator.can_wait_in_backward
        if worker.is_closed:
            self.hook.remove()


class AutomaticChoice:
    """Holds the current choice, by which the worker builds its algorithm. The constructor is collective."""

    def __init__(
        self,
        communicator: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        pace: Literal["equal", "own"] = "equal",
    ) -> None:
        self._pace = pace
        self._communicator, self._model, self._optimizer = communicator, model, optimizer
        with account_of(communicator).during("measurement"):
            self._chooser = _chooser_for(communicator, model, optimizer, pace)
        self._parameters: list[nn.Parameter] | None = None
        self._chosen_for_seconds, self._num_passes = [_ASSUMED_STEP_SECONDS] * communicator.size, 1
        self._passes: _PassCounter | None = None
        self.chosen = _as_data(self._choose())
        self.is_final = self._has_begun = False
        self._timer = StepTimer()
        self._own_seconds: float | None = None
        self._seconds_by_rank: list[float | None] = []

    def for_parameters(self, parameters: list[nn.Parameter]) -> Chosen:
        """Returns the choice for the parameters. A later optimizer may have taken some, or the script added more."""
        if self._parameters is not None and not set(parameters) <= set(self._parameters):
            # What was measured for a small head says little about a whole model.
            with account_of(self._communicator).during("measurement"):
                self._chooser.measure_new_model()
            self.chosen = self.chosen._replace(settings=self._chooser.placed(self.chosen.settings))
        self._parameters = parameters
        if not self._has_begun:
            self.chosen = _as_data(self._choose())
        return self.chosen

    def after_step(self, worker: GuardedWorker) -> None:
        """Times the step that has just ended, and makes the final choice when enough steps have been timed."""
        if self.is_final:
            return
        self._has_begun = True
        self._timer.end_step(worker)
        if self._passes is None:
            self._passes = _PassCounter(worker)
        else:
            self._passes.end_step()
        if self._timer.seconds is None:
            return
        self._own_seconds = self._timer.seconds
        # Unlike other calls, this one does not fail if some rank has run out of data and waits in `finish()`.
        worker.coordinator.meet(RESTART, drains=[worker.algorithm.number])
        self._own_seconds = None
        if None not in self._seconds_by_rank:
            self._chosen_for_seconds = seconds_by_rank = [each or 0.0 for each in self._seconds_by_rank]
            with worker.coordinator.lock, account_of(self._communicator).during("measurement"):
                self._chooser.measure(has_trained=True)
            choice = self._choose()
            self._adopt(worker, _as_data(choice))
            warning = self._chooser.with_warning(choice, seconds_by_rank).warning
            if warning and self._communicator.rank == 0:
                say(f"pushreduce: {warning}")

    def at_drain(self) -> None:
        """Finds out whether all ranks are ready to choose. All ranks call it."""
        if self.is_final:
            return
        num_passes = median_low(self._passes.by_step) if self._passes and self._passes.by_step else 1
        own = self._own_seconds, self._timer.num_steps, num_passes
        seconds, counts, passes = zip(*self._communicator.allgather(own), strict=True)
        self._num_passes = max(passes)
        self._seconds_by_rank = list(seconds)
        if len(set(counts)) > 1:  # All count again, so that they are ready in the same step.
            self._timer = StepTimer()

    def suits(self, saved: Chosen) -> bool:
        """Returns whether a saved choice has the pace that the script asks for now."""
        return self._communicator.size == 1 or saved.settings.get("pace", "equal") == self._pace

    def resume(self, worker: GuardedWorker, saved: Chosen, trained: Collection[str] = ()) -> None:
        """Returns to the choice in a state that is being loaded. It is collective, unless that choice is in use.

        Args:
            trained: The names of the parameters that the choice was made for. The script may unfreeze them later.
        """
        if self.is_final and saved[:2] == self.chosen[:2]:
            return
        if worker.is_in_consensus:
            raise UsageError(
                'with algorithm="auto", a state cannot be loaded inside consensus(): load it afterwards'
            )
        call = 'load_state_dict() with algorithm="auto"'
        loaded = worker.coordinator.meet(call, tuple(saved), drains=[worker.algorithm.number])
        if any(each[0] != saved.algorithm or each[1] != saved.settings for each in loaded):
            raise UsageError(
                "the ranks have loaded states for which auto chose differently: load those of one run"
            )
        self._adopt(worker, saved, "when the loaded state was trained, ", trained)
        if self._communicator.rank == 0 and (warning := self._chooser.warning_about(*saved[:2])):
            warnings.warn(warning, stacklevel=1)

    def _adopt(
        self, worker: GuardedWorker, chosen: Chosen, when: str = "", trained: Collection[str] = ()
    ) -> None:
        before, self.chosen = self.chosen, chosen
        self.is_final = self._has_begun = True
        worker.at_growth = self._choose_again
        if self._passes is not None:
            self._passes.hook.remove()
        if self._communicator.rank == 0:
            say(f"pushreduce: {when}{chosen.reason}")
        if chosen[:2] == before[:2]:
            return
        were_identical = worker.algorithm.replicas_are_identical
        with worker.coordinator.lock, without_autograd():
            worker.rebuild(worker.parameters_with(trained))
            if worker.algorithm.replicas_are_identical and not were_identical:
                for state in self._optimizer.state.values():  # The mean gradients are dense.
                    state.update(
                        {key: each.to_dense() for key, each in state.items() if torch.is_tensor(each)}
                    )
                with without_local(self._model, self._optimizer):
                    broadcast_optimizer_state(self._communicator, self._optimizer, always=True)

    def _choose_again(self) -> None:
        """Times further steps, because unfreezing has changed both the size of messages and the step time."""
        if self.is_final:
            self.is_final, self._timer, self._passes = False, StepTimer(), None

    def _choose(self) -> Choice:
        seconds = self._chosen_for_seconds
        return self._chooser.choose(max(seconds), self._parameters, self._num_passes, seconds_by_rank=seconds)


def _as_data(choice: Choice) -> Chosen:
    return Chosen(choice.candidate.algorithm, dict(choice.candidate.settings), choice.reason)
