"""A training loop on a small model and synthetic images, for simulated clusters."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import torch

from pushreduce.research.training.loop import TrainingLoop
from pushreduce.research.training.model import initial_model
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.run import Settings, run_settings
from pushreduce.research.training.settings.training import TrainingSettings
from pushreduce.workloads import build_workload
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

SETTINGS = run_settings(
    data=DataSettings(dataset="synthetic", batch_size_per_rank=8, model="mlp"),
    images=ImageSettings(image_size=8, num_synthetic_samples=400),
    training=TrainingSettings(epochs=1.0),
)


def build(settings: Settings, communicator, tmp_path: Path, device=None, **more) -> TrainingLoop:
    workload = build_workload(
        settings.data, settings.of_workload, seed=0, rank=communicator.rank, size=communicator.size
    )
    device = device or torch.device("cpu")
    settings = replace(settings, run_dir=str(tmp_path / "run"))
    model = initial_model(settings, workload, device)
    directory = RunDirectory.create(settings, communicator)
    if communicator.rank == 0:
        directory.save_settings(settings)
    return TrainingLoop(settings, communicator, workload, model, directory, device, **more)


def train(
    cluster, settings, seconds_of_rank=lambda rank: 0.0, stop_after=None, stop_signal=lambda loop, rank: None
):
    """Trains on every rank. Returns, for each rank, whether it reached the end and its loop."""

    def body(communicator):
        workload = build_workload(
            settings.data, settings.images, seed=0, rank=communicator.rank, size=communicator.size
        )
        cpu = torch.device("cpu")
        model = initial_model(settings, workload, cpu)
        run_directory = RunDirectory.create(settings, communicator)
        if communicator.rank == 0:
            run_directory.save_settings(settings)

        def after_step():
            # Pretend that the step took this long.
            communicator.clock.sleep(seconds_of_rank(communicator.rank))
            return 15 if loop.num_steps == stop_after else stop_signal(loop, communicator.rank)

        loop = TrainingLoop(settings, communicator, workload, model, run_directory, cpu, after_step)
        return loop.run(), loop

    return cluster.run(body)
