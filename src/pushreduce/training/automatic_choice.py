"""Lets `auto` choose the algorithm of a run, from trial steps on the workload, and later from its real steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from operator import mul, truediv

from torch import nn

from pushreduce.algorithms.auto.choice import Choice
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.shares import Shares
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.engine.automatic_choice import AutomaticChoice
from pushreduce.engine.batches.divided import differences_of_layers
from pushreduce.engine.reviewer import Reviewer
from pushreduce.engine.trial_steps import TrialSteps
from pushreduce.training.compute.autocast import autocast
from pushreduce.training.compute.device_batches import DeviceBatches
from pushreduce.training.compute.emulated_compute import EmulatedCompute
from pushreduce.training.global_batches import whole_stream_in
from pushreduce.training.schedule import build_optimizer
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Workload


def choose_algorithm(
    settings: Settings, communicator: Communicator, workload: Workload, model: nn.Module
) -> Choice:
    """Measures the link and the step time, and returns the same choice on all ranks. It is collective.

    Raises:
        AgreedError: on all ranks, if the optimizer does not fit the model or a batch cannot be read.
    """
    optimizer = build_on_all(communicator, lambda: build_optimizer(settings.optimizer, model))
    batch_size = settings.optimizer.global_batch_size
    micro_batch_size = workload.batch_size_per_rank
    whole_size = batch_size or settings.optimizer.samples_of_step(micro_batch_size, 1)
    batch_size = None if settings.wants_own_pace else batch_size  # Each rank then takes whole batches.
    may_share = settings.may_share_data and workload.whole_stream() is not None and batch_size is None
    automatic = AutomaticChoice(
        communicator,
        model,
        optimizer,
        "own" if settings.wants_own_pace else "any" if may_share else "equal",
        outer=settings.outer_of_auto,
        joins=settings.join is not None,
        divides_batches=batch_size is not None,
    )

    def trial_on(num_samples: int) -> TrialSteps:
        size = min(micro_batch_size, num_samples)
        of_emulated_step = (batch_size or num_samples) / size
        return TrialSteps(
            _trial_passes(settings, communicator, workload, model, size, of_emulated_step), num_samples / size
        )

    if batch_size is None:
        return automatic.by_trial(trial_on(whole_size))
    # All ranks wait for the slowest one's trial, so that should be no larger than its part of a step.
    part = min(
        max(batch_size // communicator.size, workload.min_batch_size_per_rank or micro_batch_size), batch_size
    )
    num_steps = settings.training.epochs * workload.num_train_samples / batch_size
    automatic.describe(
        batch_size=batch_size,
        num_steps=max(num_steps, 1.0),
        may_take_own_pace=True,
        sending_rows=micro_batch_size,
        timed_rows=part,
        differences=differences_of_layers(model),
    )
    return automatic.by_trial(trial_on(part), trial_on(batch_size) if part < batch_size else None)


def choose_again(reviewer: Reviewer, first: Choice, drained: Algorithm, shares: Shares) -> Choice | None:
    """Returns the choice to switch to, if a review is due on all ranks and finds one. It is collective."""
    ranks = drained.communicator
    if not all(ranks.allgather(reviewer.is_due)):
        return None
    chooser = first.chooser
    trial = first.facts
    assert chooser is not None
    assert trial is not None
    assert trial.job is not None
    job = trial.job
    # Only the trial shows how the time depends on the size of a part, so its times are scaled as a whole.
    num_rows = round(shares.recent_shares[ranks.rank] * job.batch_size)
    seconds = shares.own_speed.seconds_for(num_rows) if num_rows else 0.0
    in_trial = trial.batch.speeds[ranks.rank].seconds_for(num_rows)
    slowdowns = ranks.allgather(seconds / in_trial if seconds and in_trial else 1.0)

    def choose(timed: list[float]) -> Choice:
        factors = map(truediv, timed, trial.seconds_by_rank, strict=False)
        whole = list(map(mul, factors, job.whole_seconds, strict=False))
        # Whole batches would need another order of the data.
        chooser.job = job._replace(whole_seconds=whole, may_take_own_pace=False)
        return chooser.choose(max(timed), seconds_by_rank=timed)

    latest = list(map(mul, slowdowns, trial.seconds_by_rank, strict=False))
    return reviewer.review(chooser, drained, latest, shares.recent_shares, choose)


def _trial_passes(
    settings: Settings,
    communicator: Communicator,
    workload: Workload,
    model: nn.Module,
    batch_size: int,
    num_passes: float,
) -> Iterator[Callable[[], None]]:
    parameter = next(model.parameters())
    training = settings.training
    is_usual = batch_size == workload.batch_size_per_rank
    on_cpu = workload.train_batches() if is_usual else whole_stream_in(workload, batch_size).batches
    batches = DeviceBatches(on_cpu, parameter.device, parameter.dtype, channels_last=training.channels_last)
    # It gets an empty module, because its hooks would stay on the model.
    emulated = EmulatedCompute(
        settings.emulation,
        nn.Module(),
        communicator,
        seed=settings.seed,
        passes_per_step=num_passes,
        communication_seconds=lambda: 0.0,
    )

    def run_pass(step: int, batch: Batch) -> None:
        with emulated.spending(step):
            with autocast(parameter.device, training.autocast):
                loss = workload.loss(model, batch)
            loss.backward()

    for step in count():
        yield partial(run_pass, step, next(batches))
