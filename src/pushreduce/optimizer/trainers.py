"""Loads the support for Accelerate, Transformers and torch's distributed checkpoints, without importing them.

A script can pass a `DistributedOptimizer` to those libraries without importing anything else from this package. Their
set-up must be checked in that case too.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import Any
from weakref import WeakSet

import torch

from pushreduce import patches
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.optimizer.resuming import plain_optimizer

_SUPPORT = {
    "torch.distributed.checkpoint": "pushreduce.optimizer.resuming.distributed_checkpoint",
    "accelerate.accelerator": "pushreduce.integrations.accelerate",
    "transformers.trainer": "pushreduce.integrations.transformers",
}

LAUNCHER_SIZES = {"PMI_SIZE", "OMPI_COMM_WORLD_SIZE"} & os.environ.keys()
"""The variables by which MPI's launcher has told this process the number of ranks."""

optimizers: WeakSet[torch.optim.Optimizer] = WeakSet()
"""The distributed optimizers of this process."""
open_means: set[Any] = set()
"""The means of this process's divided steps, which train with plain optimizers, until they are closed."""
model_checks: list[Callable[[torch.nn.Module, Communicator], object]] = []
"""The collective checks that precede each new optimizer. `pushreduce run` adds its comparison of the hosts."""


def register(optimizer: torch.optim.Optimizer) -> None:
    """Registers a new distributed optimizer with the set-up checks, and loads those checks."""
    optimizers.add(optimizer)
    load_support()


@cache
def load_support() -> None:
    """Loads the support for the libraries that are imported now or later."""
    plain_optimizer.install()
    for library, support in _SUPPORT.items():
        patches.after_import(library, partial(import_module, support))
