"""Calibrates a real cluster: takes all measurements in order, including a training step, and fits the model."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace

import torch
from tqdm import tqdm

from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.mpi.collectives.plain_mpi import PlainMPI
from pushreduce.research.simulation import measurement
from pushreduce.research.simulation.calibration import Calibration, StepTimes, fit, fit_steps
from pushreduce.research.simulation.machine_measurement import measure_machine
from pushreduce.research.training.device import choose_device
from pushreduce.research.training.model import initial_model
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings.section import BAD_INPUT
from pushreduce.workloads import build_workload


def measure_cluster(
    communicator: Communicator,
    step: Settings | StepTimes,
    *,
    budget_seconds: float,
    say: Callable[[str], None],
) -> tuple[Calibration, bool]:
    """Returns the calibration, and whether all ranks are on one host. It is collective.

    Args:
        step: the compute time of a step, or the settings of a run whose step is to be measured.
        say: is called with the name of each measurement before it starts.
    """
    device = choose_device("auto", communicator)
    measurer = measurement.Measurer(
        communicator, PlainMPI(communicator), budget_seconds=budget_seconds, say=say, device=device
    )
    samples = measurer.messages() + measurer.sums() + measurer.averages() + measurer.puts()
    samples += measurer.in_host_sums()
    if not isinstance(step, StepTimes):
        step = fit_steps(measurer.steps(build_step(step, communicator, device)))
    calibration = fit(
        samples, num_hosts=measurer.num_hosts, ranks_per_host=measurer.ranks_per_host, steps=step
    )
    say("the speed of arithmetic")
    machine = measure_machine(communicator, calibration.model, device, budget_seconds=budget_seconds)
    return replace(calibration, model=replace(calibration.model, machine=machine)), measurer.is_one_host


def build_step(settings: Settings, communicator: Communicator, device: torch.device) -> Callable[[], None]:
    """Returns a function that takes a training step on this rank, without communication.

    Raises:
        AgreedError: if the workload or the model cannot be built.
    """
    data = settings.data
    images = settings.of_workload
    if data.dataset == "synthetic":  # Every rank needs at least one batch.
        num_samples = max(images.num_synthetic_samples, (data.batch_size_per_rank or 1) * communicator.size)
        images = replace(images, num_synthetic_samples=num_samples)
    workload = build_on_all(
        communicator,
        lambda: build_workload(data, images, seed=0, rank=communicator.rank, size=communicator.size),
    )
    model = build_on_all(communicator, lambda: initial_model(settings, workload, device))
    optimizer = build_optimizer(OptimizerSettings(base_lr=1e-3), model)
    batches = workload.train_batches()

    def take_step() -> None:
        try:
            batch = next(batches).to(device, torch.float32)
        except ValueError as error:  # Only this rank has met the unreadable file.
            communicator.abort(f"error: rank {communicator.rank}: {error}", BAD_INPUT)
        optimizer.zero_grad()
        workload.loss(model, batch).backward()
        optimizer.step()
        if device.type == "cuda":
            torch.cuda.synchronize(device)

    return take_step


class Progress:
    """Shows the current measurement, as a progress bar on a terminal and as one line each elsewhere."""

    def __init__(self, is_shown: bool) -> None:
        self._is_shown = is_shown
        sizes = (
            measurement.MESSAGE_BYTES,
            measurement.AVERAGE_BYTES,
            measurement.PUT_BYTES,
            measurement.IN_HOST_BYTES,
        )
        num_stages = 3 + sum(map(len, sizes))
        self._bar = None
        if is_shown and sys.stderr.isatty():
            self._bar = tqdm(total=num_stages, bar_format="{l_bar}{bar}| {elapsed}{postfix}")

    def say(self, text: str) -> None:
        """Announces the next measurement."""
        if self._bar is not None:
            self._bar.set_postfix_str(text, refresh=False)
            self._bar.update()
        elif self._is_shown:
            # The line is written in one piece, because launchers put a label before every piece.
            sys.stderr.write(f"measuring {text}\n")
            sys.stderr.flush()

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.close()
