"""Times steps that leave the model unchanged, so that `forecast` and `streaming` can choose before training."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean

import torch
from torch import nn

from pushreduce.algorithms.auto.choice import Choice, Chooser
from pushreduce.algorithms.auto.memory import MemoryWatch
from pushreduce.algorithms.worker.sharding import is_sharded
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.devices.gpus import synchronise

_LONG_PASS_SECONDS = 1.0


@dataclass(frozen=True)
class TrialSteps:
    passes: Iterator[Callable[[], None]]
    """Yields functions that each run one forward and backward pass on a batch that is already loaded."""
    passes_per_step: float = 1

    def watched_by(self, memory: MemoryWatch) -> TrialSteps:
        """Returns the same steps, which report their passes to `memory`."""

        def run_watched(index: int, run_pass: Callable[[], None]) -> None:
            if index > 0:  # The first pass includes a warm-up.
                memory.begin_passes()
            run_pass()
            memory.end_passes(held=0.0)

        return replace(
            self, passes=(partial(run_watched, index, run_pass) for index, run_pass in enumerate(self.passes))
        )

    def seconds_by_rank(
        self,
        communicator: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        are_enough: Callable[[list[float]], bool],
    ) -> list[float]:
        """Returns each rank's step time. It is collective, and leaves the optimizer with a rate of 0.

        Args:
            are_enough: Says whether the times of the first pass will do, if that pass is long.
        """
        device = next(model.parameters()).device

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
            return seconds_of(next(self.passes))

        def is_long(pass_seconds: float) -> bool:
            """Returns whether a pass on a CPU is so long that it can stand for a whole step.

            A long pass dominates the step, and a CPU needs no update to show its peak memory.
            """
            # The ranks that share a model must make equally many passes, whatever their clocks say.
            return device.type == "cpu" and pass_seconds > _LONG_PASS_SECONDS and not is_sharded(model)

        def time_first_step() -> float:
            return self.passes_per_step * seconds if is_long(seconds := time_pass()) else 0.0

        def time_step() -> float:
            if is_long(seconds := time_pass()):
                return self.passes_per_step * seconds
            time_update()  # The first update only warms up.
            return self.passes_per_step * fmean([seconds, seconds_of(next(self.passes))]) + time_update()

        for group in optimizer.param_groups:
            group["lr"] = 0.0
        model.train()
        buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
        seconds_by_rank = agree(communicator, time_first_step)
        if not (all(seconds_by_rank) and are_enough(seconds_by_rank)):
            seconds_by_rank = agree(communicator, time_step)
        for buffer, before in buffers:
            buffer.copy_(before)
        model.zero_grad()
        optimizer.state.clear()
        return seconds_by_rank


def choose_by_trial(
    name: str,
    chooser: Chooser,
    communicator: Communicator,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    trial: TrialSteps,
    whole: TrialSteps | None = None,
) -> Choice:
    """Makes the choice of `name` before training. It is collective, and the optimizer cannot be used afterwards.

    Args:
        whole: Steps on a whole batch of the chooser's job, if those of `trial` have a part of one. They show how much
            time a smaller part saves.
    """
    if communicator.size == 1:
        return chooser.choose(name, seconds_by_rank=[0.0])
    job = (communicator, model, optimizer)
    seconds = trial.watched_by(chooser.memory).seconds_by_rank(*job, partial(chooser.settles_choice, name))
    if whole is not None and chooser.job is not None:
        chooser.job = chooser.job._replace(whole_seconds=whole.seconds_by_rank(*job, lambda _: True))
    chooser.measure(has_trained=True)
    communicator.explain_slow_link()
    return chooser.choose(name, seconds)
