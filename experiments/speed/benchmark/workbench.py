"""The shared parts of the benchmarks: data in the shape of Fashion-MNIST, the real training loop and a bare loop."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TextIO

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.mpi import connection
from pushreduce.communication.runtime.health import shutdown
from pushreduce.research.training.loop import TrainingLoop
from pushreduce.research.training.model import initial_model
from pushreduce.research.training.reporting.view import RunView
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.run import run_settings
from pushreduce.research.training.settings.training import TrainingSettings
from pushreduce.workloads import build_workload
from pushreduce.workloads.images import models
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.settings import DataSettings

NUM_IMAGES = 60_000
OPTIMIZER = OptimizerSettings(base_lr=0.01)
"""The default momentum (0.9, Nesterov) and weight decay. The learning rate is low because the labels are random."""
IMAGE_SHAPES = {"cnn": (1, 28, 28), "resnet18-cifar": (3, 32, 32)}


def write_data(directory: Path) -> None:
    """Writes random images and labels as the four idx files of Fashion-MNIST, so that the real loader reads them."""
    rng = np.random.default_rng(0)
    for prefix, number in (("train", NUM_IMAGES), ("t10k", 1000)):
        images = rng.integers(256, size=(number, 28, 28), dtype=np.uint8)
        labels = rng.integers(10, size=number, dtype=np.uint8)
        for name, array in (("images-idx3", images), ("labels-idx1", labels)):
            header = np.array([0x0800 + array.ndim, *array.shape], dtype=">u4").tobytes()
            (directory / f"{prefix}-{name}-ubyte").write_bytes(header + array.tobytes())


def start() -> Communicator:
    """Starts MPI and Horovod, and returns this rank's communicator."""
    shutdown.install_exception_hook()
    connection.start(quiet=True)
    # This module imports mpi4py.MPI. An earlier import would start MPI without the settings that `start` makes.
    from pushreduce.communication.mpi.horovod_mpi import HorovodMPI

    return HorovodMPI()


class _Terminal:
    """A stream that claims to be a terminal, so that the progress bar is drawn as it is for a user."""

    def __init__(self) -> None:
        self._file: TextIO = open(os.devnull, "w")  # noqa: SIM115  # until the process ends

    def isatty(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


def build_loop(
    algorithm: str,
    batch_size: int,
    directory: Path,
    communicator: Communicator,
    after_step: Callable[[], int | None],
) -> TrainingLoop:
    """Returns the real training loop on the small CNN, with all its logging. It runs until `after_step` stops it."""
    name = communicator.allgather(f"run-{algorithm}-{os.getpid()}")[0]
    settings = run_settings(
        algorithm=algorithm,
        run_dir=str(directory / name),
        data=DataSettings(dataset="fashion-mnist", data_dir=str(directory), batch_size_per_rank=batch_size),
        optimizer=OPTIMIZER,
        training=TrainingSettings(epochs=1e6, evaluate_every_epochs=1e6, checkpoint_every_epochs=1e6),
    )
    workload: Workload = build_workload(settings.data, seed=0, rank=communicator.rank, size=communicator.size)
    run_directory = RunDirectory.create(settings, communicator)
    cpu = torch.device("cpu")
    model = initial_model(settings, workload, cpu)
    loop = TrainingLoop(settings, communicator, workload, model, run_directory, cpu, after_step)
    if communicator.rank == 0:
        stderr, sys.stderr = sys.stderr, _Terminal()
        loop.view = RunView(
            settings,
            run_directory,
            loop.run_metadata,
            num_samples=round(settings.training.epochs * workload.num_train_samples),
            resumed_from_samples=0,
        )
        sys.stderr = stderr
    return loop


def run_to_stop(loop: TrainingLoop) -> None:
    """Runs the loop until `after_step` stops it."""
    ended = loop.run()
    assert not ended
    if loop.view:
        loop.view.close({})


class BareLoop:
    """A minimal PyTorch training loop on tensors in memory, which is the baseline without pushreduce."""

    def __init__(self, model_name: str, batch_size: int, num_images: int = NUM_IMAGES) -> None:
        channels, height, width = shape = IMAGE_SHAPES[model_name]
        torch.manual_seed(0)
        self.model: nn.Module = models.build_model(model_name, shape, 10)
        self.optimizer: Any = build_optimizer(OPTIMIZER, self.model)
        # Use the channels-last layout, as pushreduce's loader does. With channels first, torch's convolutions are a
        # quarter slower on a CPU, and that difference is not the loop's.
        self._inputs = torch.randn(num_images, height, width, channels).permute(0, 3, 1, 2)
        self._targets = torch.randint(10, (num_images,))
        self._batch_size = batch_size
        self._order = torch.randperm(num_images)
        self._position = 0

    def next_batch(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the inputs [batch, ...] and the targets [batch]."""
        if self._position + self._batch_size > len(self._order):
            self._order, self._position = torch.randperm(len(self._order)), 0
        rows = self._order[self._position : self._position + self._batch_size]
        self._position += self._batch_size
        return self._inputs[rows], self._targets[rows]

    def run(self, num_steps: int) -> None:
        """Takes `num_steps` steps."""
        for _ in range(num_steps):
            inputs, targets = self.next_batch()
            loss = functional.cross_entropy(self.model(inputs), targets)
            self.optimizer.zero_grad()
            loss.backward()
            self.update()

    def update(self) -> None:
        """Updates the model after `backward()`."""
        self.optimizer.step()
