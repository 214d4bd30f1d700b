"""The objects that make up a run on one rank, built in the order that they depend on each other.

`loop.py` drives these objects, and `run_state.py` saves and restores their state.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial

import torch
from torch import nn

from pushreduce import algorithms
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.checkpointing.checkpoint import Checkpoints
from pushreduce.training.compute.device_batches import DeviceBatches
from pushreduce.training.compute.emulated_compute import EmulatedCompute
from pushreduce.training.milestones import Milestones
from pushreduce.training.model import compile_model
from pushreduce.training.moving_average import MovingAverage
from pushreduce.training.replication.checkpoints import ReplicatedCheckpoints
from pushreduce.training.reporting.append_only_file import disk_failure_handler
from pushreduce.training.reporting.metrics import RunMetadata
from pushreduce.training.reporting.trace import Trace
from pushreduce.training.reporting.view import RunView
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.schedule import LearningRate, build_optimizer
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.interface import Workload


class Run:
    """One rank's part of a run, set up but not yet started.

    Args:
        settings: The resolved and validated settings.
        communicator: This rank's communicator.
        workload: This rank's workload.
        model: The model to train, already on `device` (see `model.py`).
        run_directory: The directory for all output.
        device: The device of the model.
        recorded_ranks: The ranks that write a metrics file. By default all ranks do.

    Raises:
        ValueError: The settings do not fit the data. All ranks raise the error.
    """

    def __init__(
        self,
        settings: Settings,
        communicator: Communicator,
        workload: Workload,
        model: nn.Module,
        run_directory: RunDirectory,
        device: torch.device,
        recorded_ranks: Sequence[int] | None = None,
    ) -> None:
        self.settings = settings
        self.communicator = communicator
        self.workload = workload
        self.run_directory = run_directory
        self.device, self.dtype = device, next(model.parameters()).dtype
        self.view: RunView | None = None  # Only rank 0 has a view.
        self.on_disk_failure = disk_failure_handler(settings.training.disk_failure)
        self.recorded_ranks = range(communicator.size) if recorded_ranks is None else recorded_ranks

        self.model = model
        is_scaled = settings.training.autocast == "float16"
        self.scaler = torch.amp.GradScaler(device.type) if is_scaled else None
        self.optimizer = build_optimizer(settings.optimizer, model, takes_scaler=is_scaled)
        self.trace: Trace | None = None
        if settings.trace:  # Opening the file may fail on only some hosts, so the ranks agree on the outcome.
            make_trace = partial(Trace, run_directory, communicator.rank, communicator.size)
            self.trace = build_on_all(communicator, make_trace)
        self.emulated_compute = EmulatedCompute(  # Built first, so that its hooks run before the algorithm's.
            settings.emulation,
            model,
            communicator,
            seed=settings.seed,
            passes_per_step=settings.optimizer.accumulation_steps,
            communication_seconds=lambda: self.algorithm.stats.communication_seconds,
        )
        self.algorithm = algorithms.build(
            settings.algorithm,
            model,
            self.optimizer,
            communicator,
            settings.of_algorithm,
            worker=settings.worker,
            seed=settings.seed,
            max_grad_norm=settings.optimizer.max_grad_norm,
            scaler=self.scaler,
            recorder=self.trace.record if self.trace else None,
        )
        self.moving_average: MovingAverage | None = None
        if settings.optimizer.ema_decay is not None:
            self.moving_average = MovingAverage(
                self.algorithm,
                decay=settings.optimizer.ema_decay,
                samples=settings.optimizer.reference_batch_size,
            )
        if settings.training.compile:
            compile_model(model)
        torch.manual_seed(settings.seed * 100_003 + communicator.rank + 1)  # Dropout differs by rank.
        channels_last = settings.training.channels_last
        self.batches = DeviceBatches(
            workload.train_batches(), device, self.dtype, channels_last=channels_last
        )
        self.samples_per_step = workload.batch_size_per_rank * settings.optimizer.accumulation_steps
        """The maximum number of samples that one rank processes in a step. It is the same on all ranks."""
        self.global_batch_size = self.samples_per_step * communicator.size
        self.learning_rate = LearningRate(
            settings.optimizer,
            global_batch_size=self.global_batch_size,
            num_train_samples=workload.num_train_samples,
            epochs=settings.training.epochs,
        )
        self.checkpoints = self._open_checkpoints()
        self.milestones = Milestones(settings.training, workload.num_train_samples, self.global_batch_size)
        self.run_metadata = RunMetadata(
            workload.metrics, algorithms.spec(settings.algorithm).shows, workload.sample_noun
        )
        self.num_steps = 0
        self.wall_seconds = 0.0  # Counts training only, without evaluations and checkpoints.
        self.resumed_from_samples = 0

    def _open_checkpoints(self) -> Checkpoints:
        directory, replica = self.run_directory.checkpoints, self.run_directory.replica
        keep, workers = self.settings.training.keep_checkpoints, self.algorithm.worker_of_rank
        if replica is not None and replica.identity.is_replicated:
            return ReplicatedCheckpoints(directory, replica, keep=keep, worker_of_rank=workers)
        return Checkpoints(directory, self.communicator, keep=keep, worker_of_rank=workers)

    @cached_property
    def data_description(self) -> dict[str, int | str]:
        """The workload's facts about its data, which every checkpoint records."""
        return self.workload.describe_data()
