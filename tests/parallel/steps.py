"""Builds an algorithm around the least-squares model, and takes steps with it as a user's loop would."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import least_squares
import numpy as np
import torch
from variants import Trial

from pushreduce.algorithms.base.algorithm import Algorithm, Recorder
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.communicator import Communicator

SGD = {"lr": 0.02, "momentum": 0.9, "nesterov": True, "weight_decay": 1e-3}


def build(
    communicator: Communicator,
    trial: Trial,
    sgd: dict[str, Any] = SGD,
    *,
    worker: str = "process",
    recorder: Recorder | None = None,
) -> Algorithm:
    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), **sgd)
    spec, settings = trial
    return build_algorithm(
        spec.name, model, optimizer, communicator, settings, worker=worker, recorder=recorder
    )


def train(
    algorithm: Algorithm, steps: Iterable[int], *, seconds: float = 0.0, left_out: Collection[int] = ()
) -> None:
    """Takes steps on the rank's own data, each after a random delay. The steps in `left_out` have no gradient."""
    random = np.random.default_rng(algorithm.communicator.rank)
    for step in steps:
        algorithm.optimizer.zero_grad()
        least_squares.backward(algorithm.model, algorithm.communicator.rank, step)
        if seconds:
            algorithm.communicator.clock.sleep(random.exponential(seconds))
        if step in left_out:
            algorithm.skip_step()
        else:
            algorithm.step(5)


def step_along(algorithm: Algorithm, gradient: float) -> None:
    """Takes a step whose gradient has the same given value in every element."""
    for parameter in algorithm.parameters.parameters:
        parameter.grad = torch.full_like(parameter, gradient)
    algorithm.step(5)
