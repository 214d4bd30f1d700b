"""Runs one check on real or simulated ranks, and judges the result with the oracle."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Any, Literal, NamedTuple, NoReturn

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.oracles.global_view import Event
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.simulation.replay import Recording, replay_recording
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.self_test.checks import Check
from pushreduce.workloads.batches import Batch

_NUM_INPUTS = 24
_NUM_HIDDEN = 32
_NUM_OUTPUTS = 16
_BATCH_SIZE = 16

_OPTIMIZER = OptimizerSettings(weight_decay=1e-3)
_LEARNING_RATE = 0.1
_NUM_STEPS = 18
"""The smallest number of steps that a worker takes in a check.

This is enough for two averages of an algorithm that communicates only after every eighth step.
"""
_MEAN_PAUSE_SECONDS = 1e-4
_SEED = 0
_TOLERANCES = {"float64": 1e-9, "float32": 1e-3}
"""The largest relative difference that passes, unless messages are rounded differently than in the oracle.

On a CPU with 2 to 16 ranks, correct runs differed by up to 3e-14 and 8e-6. Low-rank approximations amplify rounding
errors, and a GPU rounds differently, so the margin is wide. Finding small mistakes is left to float64.
"""
_ROUNDINGS = 4
"""The tolerance if messages are rounded differently than in the oracle, as a multiple of their relative precision."""


class Regression:
    """One rank's part of a small problem on which a device and the float64 oracle must agree up to rounding.

    Ranks differ in their targets and batch sizes, so a wrong average shows.

    All random numbers are drawn on the CPU in float32, so they are the same for every device and dtype.

    The model is smooth. With ReLU or max-pooling, a rounding error could move an activation across a kink, and correct
    runs would drift apart. It also has no convolution or embedding, whose GPU kernels may sum in an arbitrary order.
    Its two weight matrices are large enough for low-rank compression and half-precision messages to apply.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank

    def build_model(self) -> nn.Module:
        model = nn.Sequential(
            nn.Linear(_NUM_INPUTS, _NUM_HIDDEN), nn.Tanh(), nn.Linear(_NUM_HIDDEN, _NUM_OUTPUTS)
        )
        generator = torch.Generator().manual_seed(0)
        for parameter in model.parameters():
            nn.init.uniform_(parameter, -0.2, 0.2, generator=generator)
        return model

    def train_batches(self) -> Iterator[Batch]:
        generator = torch.Generator().manual_seed(1 + self._rank)
        offsets = torch.rand(_NUM_OUTPUTS, generator=generator) - 0.5
        while True:
            inputs = torch.rand(_BATCH_SIZE + self._rank % 3, _NUM_INPUTS, generator=generator) * 4 - 2
            yield Batch(inputs, inputs[:, :_NUM_OUTPUTS] + offsets)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        loss: torch.Tensor = (model(batch.inputs) - batch.targets).square().mean()
        return loss


class Result(NamedTuple):
    """The outcome of one check."""

    verdict: Literal["ok", "FAILED", "skipped"]
    detail: str


def why_skipped(check: Check, num_workers: int, *, has_locked_vectors: bool) -> str | None:
    """Returns the reason why a job cannot run the check, or None if it can.

    The algorithm is built on simulated ranks to find out. A refusal on the real ranks then always counts as a failure,
    such as that of an MPI whose windows lose data.
    """
    if check.spec.oracle is None:
        return "it has no oracle"

    def refuse(own: torch.Tensor) -> NoReturn:
        raise ValueError("it needs remote locks, which this backend does not have")

    def build(communicator: Any) -> None:
        if not has_locked_vectors:
            communicator.open_vectors = refuse
        algorithm = _build(replace(check, worker="process"), communicator, torch.device("cpu"), [])
        algorithm.finish()
        algorithm.close()

    try:
        SimulatedCluster(num_workers).run(build)
    except ValueError as error:
        return str(error)
    return None


def record(check: Check, communicator: Communicator, device: torch.device) -> Recording:
    """Trains for a few steps, and returns the events and parameters of all ranks. It is collective."""
    rank = communicator.rank
    problem = Regression(communicator.rank)
    events: list[Event] = []
    algorithm = _build(check, communicator, device, events)
    # Workers differ in their speed and their number of steps. The ranks of one worker take every step together.
    pauses = random.Random(rank)
    for batch in islice(problem.train_batches(), _NUM_STEPS + algorithm.worker_of_rank[rank] % 3):
        algorithm.optimizer.zero_grad()
        problem.loss(algorithm.model, batch.to(device, getattr(torch, check.dtype))).backward()
        communicator.clock.sleep(pauses.expovariate(1 / _MEAN_PAUSE_SECONDS))
        algorithm.step(batch.num_samples)
    algorithm.finish()
    algorithm.close()
    traces, finals = zip(*communicator.allgather((events, _vector(algorithm.model))), strict=True)
    return Recording(traces, _vector(problem.build_model()).numpy(), [final.numpy() for final in finals])


def judge(check: Check, recording: Recording) -> Result:
    """Compares the final parameters of all ranks with the oracle's."""
    tolerance = _TOLERANCES[check.dtype]
    try:
        if check.wire_dtype is None:
            difference = _difference(check, check.settings, recording)
        else:
            difference, tolerance = _with_compressed_messages(check, check.wire_dtype, recording)
    except ValueError as error:
        return Result("FAILED", f"the oracle rejects the run: {error}")
    verdict: Literal["ok", "FAILED"] = "ok" if difference <= tolerance else "FAILED"  # NaN fails.
    return Result(verdict, f"difference {difference:.0e}, limit {tolerance:.0e}")


def _with_compressed_messages(check: Check, wire_dtype: str, recording: Recording) -> tuple[float, float]:
    """Returns the difference from the oracle and its tolerance."""
    coarse = _ROUNDINGS * torch.finfo(getattr(torch, wire_dtype)).eps
    try:
        # In float32, a value near the middle between two 16-bit numbers may be rounded the other way.
        tolerance = _TOLERANCES[check.dtype] if check.dtype == "float64" else coarse
        return _difference(check, check.settings, recording), tolerance
    # Not every oracle models rounding. If the events are wrong, it raises the error again.
    except ValueError:
        return _difference(check, replace(check.settings, compression=None), recording), coarse


def _difference(check: Check, settings: Any, recording: Recording) -> float:
    problems = [Regression(rank) for rank in range(len(recording.traces))]
    differences = replay_recording(recording, problems, check.spec, settings, _OPTIMIZER, seed=_SEED)
    return float(np.max([difference.relative for difference in differences]))  # Python's max can lose a NaN.


def _build(check: Check, communicator: Communicator, device: torch.device, events: list[Event]) -> Algorithm:
    model = Regression(communicator.rank).build_model().to(device, getattr(torch, check.dtype))
    optimizer = build_optimizer(_OPTIMIZER, model)
    for group in optimizer.param_groups:
        group["lr"] = _LEARNING_RATE
    return build_algorithm(
        check.spec.name,
        model,
        optimizer,
        communicator,
        check.settings,
        worker=check.worker,
        seed=_SEED,
        recorder=events.append,
    )


def _vector(model: nn.Module) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach().to("cpu", torch.float64)
