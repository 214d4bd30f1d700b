"""Schedule-free optimizers, whose `eval()` and `train()` move the parameters between two sets of weights."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.components.combined_optimizer import parts_of


def mode_of(optimizer: torch.optim.Optimizer) -> bool | None:
    """Returns whether a schedule-free optimizer is in training mode, or None for another kind of optimizer."""
    places = [vars(optimizer), *optimizer.param_groups]
    modes = [place["train_mode"] for place in places if "train_mode" in place]
    return all(modes) if modes and hasattr(optimizer, "train") and hasattr(optimizer, "eval") else None


def modes_of(algorithm: Algorithm) -> dict[Any, bool]:
    """Returns the mode of each schedule-free optimizer. Under all-reduce SGD they need no help, as under DDP."""
    parts = [] if isinstance(algorithm, EarlyAverage) else parts_of(algorithm.optimizer)
    return {part: mode for part in parts if (mode := mode_of(part)) is not None}


def set_modes(modes: Mapping[Any, bool]) -> None:
    """Puts each optimizer into the given mode."""
    for optimizer, trains in modes.items():
        if mode_of(optimizer) != trains:
            (optimizer.train if trains else optimizer.eval)()


@contextmanager
def training_weights(algorithms: Iterable[Algorithm]) -> Iterator[None]:
    """Surrounds a drain, which may run the optimizer, and would take the weights for evaluation for a local update."""
    modes = {part: mode for algorithm in algorithms for part, mode in modes_of(algorithm).items()}
    set_modes(dict.fromkeys(modes, True))
    yield
    set_modes(modes)
