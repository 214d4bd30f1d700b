"""Sets up one rank in the right order, and trains or evaluates on it. Real and simulated clusters share `run_rank`."""

from __future__ import annotations

import logging
import os
import secrets
import shlex
import shutil
import signal
import socket
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn

from pushreduce import algorithms, workloads
from pushreduce.algorithms.auto.explanation import since_resuming
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.rank_local import keep_unmatched_local, unsaved_buffers
from pushreduce.communication.interface.agreement import AgreedError, agree, agree_with_root, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.environment import describe_environment, describe_host
from pushreduce.communication.runtime.health import shutdown, stop_signals
from pushreduce.communication.runtime.launch import is_torchrun
from pushreduce.research.training import console, first_look, launchers, memory
from pushreduce.research.training.adaptation import adapt_to_ranks, without_too_small_batch
from pushreduce.research.training.compute.autocast import autocast, precision_on
from pushreduce.research.training.device import choose_device
from pushreduce.research.training.evaluate import score_together
from pushreduce.research.training.loop import TrainingLoop
from pushreduce.research.training.model import (
    check_batch_of_one,
    check_export_path,
    check_model_files,
    initial_model,
    load_model,
)
from pushreduce.research.training.reporting.append_only_file import disk_failure_handler
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import own_files, with_algorithm
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings.spelling import is_python_file
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.same_data import open_same_data

logger = logging.getLogger(__name__)

_MAX_LOADER_WORKERS = 16


def train_or_evaluate(settings: Settings, communicator: Communicator) -> int:
    """Builds the workload of a rank of a real job, trains or evaluates, and returns the exit code. It is collective.

    Raises:
        AgreedError: on all ranks, if the input is bad.
    """
    device = choose_device(settings.training.device, communicator)
    data = build_on_all(communicator, partial(workloads.resolve, settings.data))
    settings = replace(settings, data=data)
    # A user's data set is often in memory, from where loader processes would only slow it down.
    if data.num_loader_workers is None and not is_python_file(data.dataset):
        # It is not saved, as the run may be resumed on another host.
        data = replace(data, num_loader_workers=loader_workers(communicator))
    if settings.evaluate is not None:
        # The training's partition of the data may not fit a different number of ranks.
        data = replace(data, batch_size_per_rank=None, shard_proportions=None, shards="iid")
    worker_of_rank = None
    if settings.has_host_workers and settings.evaluate is None:  # An evaluation has no workers.
        hosts = build_on_all(communicator, lambda: group_of(communicator).split_by_host(communicator))
        worker_of_rank = hosts.host_of_rank
    workload = open_same_data(
        communicator,
        lambda: workloads.build_workload(
            data,
            settings.of_workload,
            seed=settings.seed,
            rank=communicator.rank,
            size=communicator.size,
            worker_of_rank=worker_of_rank,
        ),
        # A stored run has its data, which its checkpoints record.
        allows_unused=data.allow_unused_data or settings.resume or settings.evaluate is not None,
    )
    if settings.evaluate is not None:
        _evaluate_file(settings, communicator, workload, device)
        return 0
    return run_rank(
        settings,
        communicator,
        workload,
        device,
        stop_signal=stop_signals.install_signal_flag(settings.training.grace_seconds),
        environment={"host": describe_host()}
        if communicator.rank
        else describe_environment(communicator.size),
        start_command=launchers.start_command(communicator.size, communicator.local_size),
    )


def run_rank(
    settings: Settings,
    communicator: Communicator,
    workload: Workload,
    device: torch.device,
    *,
    stop_signal: Callable[[], int | None],
    environment: dict[str, Any],
    start_command: str,
    in_own_process: bool = True,
    recorded_ranks: Sequence[int] | None = None,
    facts: Callable[[], dict[str, Any]] = dict,
) -> int:
    """Builds the model and the run directory, trains on one rank, and returns its exit code.

    It is collective, and all ranks must pass the same settings.

    Args:
        stop_signal: returns the number of a signal that asks the run to stop, or None.
        environment: the result of `describe_environment`. Ranks other than 0 need only its "host".
        start_command: the words that a user types before the options to resume the run.
        in_own_process: False if all ranks share one process, in which case only rank 0 opens the log.
        recorded_ranks: the ranks whose metrics are kept, which must include rank 0. The default is all ranks.
        facts: returns further entries of the summary. It is called at the end.

    Raises:
        AgreedError: on all ranks, if the input is bad.
    """
    settings = replace(settings, data=workloads.resolve(settings.data))
    for flag, file in own_files(settings).items():  # A stored run cannot name a file to execute.
        start_command += f" {flag} {shlex.quote(file)}"
    first_device = torch.device("cpu") if settings.training.fsdp else device
    settings, fallback = without_too_small_batch(settings, communicator.size)
    settings = _completed(settings, communicator, workload, device)
    settings, adaptation = adapt_to_ranks(settings, workload, communicator.size)

    def build_model() -> nn.Module:
        with memory.explaining_lack_of_memory(settings, workload):
            return initial_model(settings, workload, first_device)

    model = build_on_all(communicator, build_model)
    keep_unmatched_local(model, communicator.allgather(unsaved_buffers(model)))
    if (first_device.type == "cuda" or settings.dry_run) and not settings.training.fsdp:
        agree(communicator, lambda: memory.try_largest_batch(settings, workload, model))
    agree(communicator, lambda: check_batch_of_one(model, workload, settings.optimizer.global_batch_size))
    agree(communicator, lambda: check_export_path(settings, workload))
    if settings.training.fsdp:
        from pushreduce.research.training.sharding import shard_model  # FSDP is slow to import.

        shard_model(model, workload, communicator, device, settings.training.autocast)
        settings = replace(settings, worker="host")
    batch_size = workload.batch_size_per_rank
    settings = replace(settings, data=replace(settings.data, batch_size_per_rank=batch_size))
    choice = None
    is_auto = settings.meant_algorithm == algorithms.AUTO
    if settings.chooses_settings:
        # A run of a named algorithm does not import the code that chooses.
        from pushreduce.research.training.automatic_choice import choose_algorithm

        with account_of(communicator).during("measurement"):
            choice = choose_algorithm(settings, communicator, workload, model)
        settings = with_algorithm(settings, choice.candidate.options)
        if choice.num_fast_ranks and settings.optimizer.lr_scaling_ranks is None:
            optimizer = replace(settings.optimizer, lr_scaling_ranks=choice.num_fast_ranks)
            settings = replace(settings, optimizer=optimizer)
    if settings.training.fsdp and algorithms.spec(settings.algorithm).is_baseline:
        from pushreduce.research.training.sharding import check_hosts_for_all_reduce

        check_hosts_for_all_reduce(communicator)
    with ExitStack() as at_end:
        if settings.dry_run:
            name = communicator.allgather(f"pushreduce-{secrets.token_hex(8)}")[0]
            settings = replace(settings, run_dir=(folder := os.path.join(tempfile.gettempdir(), name)))
            at_end.callback(shutil.rmtree, folder, ignore_errors=True)
        run_directory = build_on_all(communicator, lambda: RunDirectory.create(settings, communicator))
        replica = run_directory.replica
        if replica is not None:
            at_end.callback(replica.close)
            replica.records.common_names.update(workload.files_of_model())
        if settings.resume:
            check = partial(check_model_files, workload, run_directory.path)
            is_leader = communicator.rank in (replica.disks.leaders if replica else [0])
            agree(communicator, check if is_leader else lambda: None)
        on_failure = disk_failure_handler(settings.training.disk_failure)
        open_log = partial(console.open_log, run_directory, communicator, on_failure)
        if in_own_process:
            build_on_all(communicator, open_log)
        else:
            agree_with_root(communicator, open_log)
        for line in filter(
            None, [fallback, adaptation, _describe_own_shards(workload)] if communicator.rank == 0 else []
        ):
            logger.info("%s", line)
        if choice is not None and communicator.rank == 0:
            logger.info("%s", since_resuming(choice.reason) if settings.resume else choice.reason)
            if choice.warning:
                logger.warning("%s", choice.warning)
        loop = build_on_all(
            communicator,
            lambda: TrainingLoop(
                settings, communicator, workload, model, run_directory, device, stop_signal, recorded_ranks
            ),
        )
        at_end.callback(loop.checkpoints.close)
        if choice is not None:
            if loop.divided_order is not None:
                loop.divided_order.shares.begin_with(choice.seconds_by_rank)
                if is_auto:
                    loop.watch_fastest_host()
            if loop.copy_policy is not None:
                loop.copy_policy.link = choice.link
        environments = communicator.allgather(environment)
        agree_with_root(communicator, lambda: console.announce(settings, loop, environments))
        with loop.explaining_failures():
            first_look.show_pretrained(loop)
            if settings.dry_run:
                first_look.show_forecast(loop)
                return 0
        _copy_records(loop)
        if communicator.local_rank == 0:  # Each host has its own torchrun.
            loop.stop_limit.check_grace()
        ended = loop.run()
        if not ended and communicator.rank == 0 and (number := stop_signal()):
            logger.info("received %s", signal.Signals(number).name)
        if is_copied := loop.checkpoints.await_copies(0.0):
            _copy_records(loop)
        elif communicator.rank == 0:
            logger.warning(
                "there was no time to copy the last checkpoint between the hosts: to continue from it, resume with "
                "all of them"
            )
        num_skipped = sum(communicator.allgather(workload.num_skipped))
        whole_job = loop.speed_up.summarise(loop.algorithm.progress.samples - loop.resumed_from_samples)
        agree_with_root(
            communicator,
            lambda: console.conclude(
                loop.settings,
                loop,
                ended=ended,
                start_command=start_command,
                num_skipped_files=num_skipped,
                was_resumed=loop.resumed_from_samples > 0,
                peak_learning_rate=loop.learning_rate.peak,
                commit=environment["commit"],
                time_stretch=environment["time_stretch"],
                **whole_job,
                **facts(),
            ),
        )
        if is_copied:
            _copy_records(loop)
    if ended:
        return 0
    if is_torchrun() and communicator.local_rank == 0 < communicator.rank:  # Each host has its own terminal.
        resume = console.resume_command(start_command, loop)
        shutdown.say(
            f"the run was stopped and has saved a checkpoint. To resume, run this on this host:\n  {resume}"
        )
    # All ranks return the same code, because launchers differ in how they combine different ones.
    return 128 + next(filter(None, communicator.allgather(stop_signal())), signal.SIGTERM)


def _describe_own_shards(workload: Workload) -> str:
    """Returns a line about the shards if a user's file has built them, or ""."""
    if workload.shards_are_for is None:
        return ""
    sizes = Counter[int]()
    for worker, size in zip(workload.shards_are_for, workload.shard_sizes, strict=True):
        sizes[worker] += size
    fewest, most = min(sizes.values()), max(sizes.values())
    amount = f"{most:,}" if fewest == most else f"between {fewest:,} and {most:,}"
    return f"build_shards() of {workload.name} gives each worker {amount} {workload.sample_noun}"


def _completed(
    settings: Settings, communicator: Communicator, workload: Workload, device: torch.device
) -> Settings:
    """Fills in the settings that depend on the data or on all ranks' devices. It is collective."""
    training = settings.training
    if training.max_steps is not None and not settings.resume:
        batch_size = settings.optimizer.samples_of_step(workload.batch_size_per_rank, communicator.size)
        training = replace(training, epochs=training.max_steps * batch_size / workload.num_train_samples)
    # The ranks must keep frozen weights in one type.
    if training.autocast == "auto" and len(set(communicator.allgather(precision_on(device, "auto")))) > 1:
        training = replace(training, autocast="none")
    elif training.fsdp and training.dtype == "float32":  # Its model is built on the CPU.
        training = replace(training, autocast=precision_on(device, training.autocast))  # type: ignore[arg-type]
    return replace(settings, training=training)


def _copy_records(loop: TrainingLoop) -> None:
    """Brings the settings, metrics and results on all disks up to date, if there are several. It is collective."""
    replica = loop.run_directory.replica
    if replica is None or not replica.disks.are_several:
        return
    try:
        replica.update_records()
    except AgreedError as error:
        if loop.settings.training.disk_failure == "stop":
            raise
        if loop.communicator.rank == 0:
            logger.warning("the run's files cannot be copied between the hosts: %s", error)


def loader_workers(communicator: Communicator) -> int:
    """Returns the default number of data-loading processes for this rank. It is collective.

    The ranks of a host share the cores that they do not need themselves. Each gets at least one process, which waits
    for the disk while the rank computes. Only the cores that those ranks may use count, because a launcher may bind
    each rank to a few cores, and a job may have only part of a host.
    """
    allowed = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))
    own = (socket.gethostname(), allowed)
    cores_of_ranks = [cores for host, cores in communicator.allgather(own) if host == own[0]]
    num_cores = len(set().union(*cores_of_ranks))
    return min(_MAX_LOADER_WORKERS, max(1, num_cores // len(cores_of_ranks) - 1))


def _evaluate_file(
    settings: Settings, communicator: Communicator, workload: Workload, device: torch.device
) -> None:
    model = build_on_all(communicator, lambda: load_model(settings, workload, device))
    passes = partial(autocast, device, settings.training.autocast)
    measured = score_together(model, workload, communicator, own_passes=passes)
    measured |= agree_with_root(communicator, lambda: workload.measure_model(model))
    if communicator.rank == 0:
        print(
            f"{settings.evaluate} on {settings.data.dataset}: "
            + "".join(
                f"{metric.title} {metric.show(measured[metric.name])}"
                + (f" ({metric.definition}), " if metric.definition else ", ")
                for metric in workload.metrics
            )
            + f"loss {measured['validation_loss']:.4f} ({workload.num_validation_samples} {workload.sample_noun})"
        )
