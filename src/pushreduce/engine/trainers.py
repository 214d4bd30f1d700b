"""Loads the support for Accelerate, Transformers and torch's distributed checkpoints, without importing them.

A script can pass a `DistributedOptimizer` to those libraries without importing anything else from this package. Their
set-up must be checked in that case too.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any
from weakref import WeakSet

import torch

from pushreduce import patches
from pushreduce.engine.resuming import plain_optimizer

_SUPPORT = {
    "torch.distributed.checkpoint": "pushreduce.engine.resuming.distributed_checkpoint",
    "accelerate.accelerator": "pushreduce.integrations.accelerate",
    "transformers.trainer": "pushreduce.integrations.transformers",
}

LAUNCHER_SIZES = {"PMI_SIZE", "OMPI_COMM_WORLD_SIZE"} & os.environ.keys()
"""The variables by which MPI's launcher has told this process the number of ranks."""

optimizers: WeakSet[torch.optim.Optimizer] = WeakSet()
"""The distributed optimizers of this process."""


def register(optimizer: torch.optim.Optimizer) -> None:
    """Registers a new distributed optimizer with the set-up checks, and loads those checks."""
    optimizers.add(optimizer)
    load_support()


@cache
def load_support() -> None:
    """Loads the support for the libraries that are imported now or later."""
    plain_optimizer.install()
    sys.meta_path.insert(0, finder := _LaterImports())
    patches.at_undo(lambda: sys.meta_path.remove(finder) if finder in sys.meta_path else None)
    for library, support in _SUPPORT.items():
        if library in sys.modules:
            import_module(support)


class _LaterImports(MetaPathFinder):
    """Loads the support for a library that is imported later."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _SUPPORT else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            import_module(_SUPPORT[name])

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec
