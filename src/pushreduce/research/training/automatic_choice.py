"""Chooses the algorithm of a run that names `auto`, `forecast` or `streaming`.

`auto` needs no measurement. The other two time the link and a trial step on the workload, before training.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count

from torch import nn

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.choice import Choice, Chooser, synchronous
from pushreduce.algorithms.auto.explanation import result_of
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.auto.joining_choice import first_choice
from pushreduce.algorithms.auto.memory import MemoryWatch
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.compute.autocast import autocast
from pushreduce.research.training.compute.device_batches import DeviceBatches
from pushreduce.research.training.compute.emulated_compute import EmulatedCompute
from pushreduce.research.training.compute.trial_steps import time_trial_step
from pushreduce.research.training.global_batches import job_of, whole_stream_in
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.run import Settings
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Workload


def choose_algorithm(
    settings: Settings, communicator: Communicator, workload: Workload, model: nn.Module
) -> Choice:
    """Returns the same choice on all ranks. It is collective.

    Raises:
        AgreedError: on all ranks, if the optimizer does not fit the model or a batch cannot be read.
    """
    name = settings.meant_algorithm
    job = job_of(settings, workload, model)
    if name == algorithms.AUTO:
        return _synchronous_choice(settings, communicator, job)
    optimizer = build_on_all(communicator, lambda: build_optimizer(settings.optimizer, model))
    if settings.join is not None:
        return first_choice(optimizer, settings.outer_of_auto)
    may_share = settings.may_share_data and workload.whole_stream() is not None and job is None
    may_take_own_pace = may_share and name == algorithms.STREAMING
    chooser = Chooser(
        communicator,
        model,
        optimizer,
        pace="own" if settings.wants_own_pace else "any" if may_take_own_pace else "equal",
        outer=settings.outer_of_auto,
        is_sharded=settings.training.fsdp,
    )
    if communicator.size == 1:
        return chooser.choose(name, seconds_by_rank=[0.0])
    micro_batch_size = workload.batch_size_per_rank

    def time_step(num_samples: int, memory: MemoryWatch | None = None) -> list[float]:
        size = min(micro_batch_size, num_samples)
        of_emulated_step = (job.batch_size if job else num_samples) / size
        passes = _trial_passes(settings, communicator, workload, model, size, of_emulated_step)
        return time_trial_step(communicator, model, optimizer, passes, num_samples / size, memory)

    if job is None:
        own_size = settings.optimizer.global_batch_size or settings.optimizer.samples_of_step(
            micro_batch_size, 1
        )
        seconds_by_rank = time_step(own_size, chooser.memory)
    else:
        # All ranks wait for the slowest one's trial, so that should be no larger than its part of a step.
        size = job.batch_size
        part = min(max(size // communicator.size, workload.min_batch_size_per_rank or micro_batch_size), size)
        seconds_by_rank = time_step(part, chooser.memory)
        # A whole batch shows how much time a part saves, and the peak of memory if a fast rank gets most of it.
        whole_seconds = time_step(size) if part < size else []
        chooser.job = job._replace(may_take_own_pace=True, timed_rows=part, whole_seconds=whole_seconds)
    chooser.measure(has_trained=True)
    choice = chooser.choose(name, seconds_by_rank)
    communicator.explain_slow_link()
    return choice


def _synchronous_choice(settings: Settings, communicator: Communicator, job: Job | None) -> Choice:
    if communicator.size == 1:
        return Choice(ALL_REDUCE, f"auto chose `{ALL_REDUCE.options}`, because there is only one worker")
    candidate = ALL_REDUCE if settings.trace else synchronous(communicator)
    if candidate is not ALL_REDUCE:
        reason = f"auto chose `{candidate.options}`, which sends as many bits as the link has time for"
    else:
        cause = "a trace needs fixed bits" if settings.trace else "the ranks of a single host average exactly"
        reason = f"you get {result_of(job)}\nauto chose `{candidate.options}`, because {cause}"
    return Choice(candidate, reason)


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
