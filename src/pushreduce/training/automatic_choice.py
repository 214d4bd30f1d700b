"""Resolves `--algorithm auto` before a run starts, from trial steps that leave the model unchanged."""

from __future__ import annotations

import torch
from torch import nn

from pushreduce.algorithms.auto.choice import Choice, Chooser
from pushreduce.communication.interface.agreement import agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.compute.autocast import autocast
from pushreduce.training.compute.device_batches import DeviceBatches
from pushreduce.training.compute.emulated_compute import EmulatedCompute
from pushreduce.training.device import synchronise
from pushreduce.training.schedule import LearningRate, build_optimizer
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.interface import Workload

_NUM_TRIAL_STEPS = 3


def choose_algorithm(
    settings: Settings, communicator: Communicator, workload: Workload, model: nn.Module
) -> Choice:
    """Measures the link and the step time, and returns the same choice on all ranks. It is collective.

    Raises:
        AgreedError: on all ranks, if the optimizer does not fit the model or a batch cannot be read.
    """
    optimizer = build_on_all(communicator, lambda: build_optimizer(settings.optimizer, model))
    batch_size = workload.batch_size_per_rank * settings.optimizer.accumulation_steps * communicator.size
    schedule = LearningRate(
        settings.optimizer,
        global_batch_size=batch_size,
        num_train_samples=workload.num_train_samples,
        epochs=settings.training.epochs,
    )
    for group in optimizer.param_groups:
        group["lr"] = schedule.peak
    chooser = Chooser(communicator, model, optimizer, workload.is_full_fine_tuning)
    if communicator.size == 1:
        return chooser.choose(0.0)
    seconds = agree(communicator, lambda: _step_seconds(settings, communicator, workload, model, optimizer))
    return chooser.choose(max(seconds))  # All candidates advance at the pace of the slowest rank.


def _step_seconds(
    settings: Settings,
    communicator: Communicator,
    workload: Workload,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
) -> float:
    """Returns the time of a step without communication. The first trial only warms up."""
    parameter, clock, training = next(model.parameters()), communicator.clock, settings.training
    batches = DeviceBatches(
        workload.train_batches(), parameter.device, parameter.dtype, channels_last=training.channels_last
    )
    # It gets an empty module, because its hooks would stay on the model.
    emulated = EmulatedCompute(
        settings.emulation,
        nn.Module(),
        communicator,
        seed=settings.seed,
        passes_per_step=settings.optimizer.accumulation_steps,
        communication_seconds=lambda: 0.0,
    )
    buffers = [(each, each.clone()) for each in model.buffers()]
    for group in optimizer.param_groups:
        group["lr"] = 0.0
    model.train()
    trials = []
    for step in range(_NUM_TRIAL_STEPS):
        batch, start = next(batches), clock.now()
        with emulated.spending(step):
            with autocast(parameter.device, training.autocast):
                loss = workload.loss(model, batch)
            loss.backward()
        optimizer.zero_grad(set_to_none=False)  # Even a learning rate of 0 would pass on an overflow.
        pass_seconds = _finished_at(communicator, parameter.device) - start
        optimizer.step()
        update_seconds = _finished_at(communicator, parameter.device) - start - pass_seconds
        trials.append(settings.optimizer.accumulation_steps * pass_seconds + update_seconds)
    model.zero_grad()
    for buffer, before in buffers:
        buffer.copy_(before)
    return sum(trials[1:]) / len(trials[1:])


def _finished_at(communicator: Communicator, device: torch.device) -> float:
    synchronise(device)
    return communicator.clock.now()
