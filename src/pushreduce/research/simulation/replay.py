"""Checks a run that was recorded with `--trace` against the oracle, an independent float64 version of its algorithm.

The same events and batches must produce the same parameters. This module recomputes the run's gradients in float64 and
passes them to the algorithm's `oracle.py`. The batches, the model and the loss come from the workload, so the oracle
does not check them. `cli/replay.py` judges the differences.
"""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from pushreduce import algorithms
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.algorithms.oracles.global_view import SGD, Adam, Event, Rule, Vector
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings.text_file import encoding_of
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Workload


class Problem(Protocol):
    """The part of a `Workload` from which gradients are computed."""

    def build_model(self) -> nn.Module: ...

    def train_batches(self) -> Iterable[Batch]: ...

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor: ...


@dataclass(frozen=True)
class Recording:
    """The events and parameters of a run. Parameters are float64 vectors in the order of `model.parameters()`."""

    traces: Sequence[Sequence[Event]]
    """The events of each rank."""
    initial: Vector
    finals: Sequence[Vector]
    """The final parameters of each rank."""


@dataclass(frozen=True)
class Difference:
    """The difference between a rank's final parameters and the oracle's."""

    rank: int
    num_steps: int
    absolute: float
    """The largest absolute difference over all parameters."""
    relative: float
    """`absolute` divided by the largest magnitude among the oracle's parameters."""


def replay_run(
    run_dir: Path, traces: Sequence[Sequence[Event]], settings: Settings, workloads: Sequence[Workload]
) -> list[Difference]:
    """Replays the trace in `run_dir` and returns one difference per rank.

    Args:
        run_dir: The directory of a run that was traced from its first step, without being resumed.
        traces: The result of `read_traces`.
        settings: The settings of the run.
        workloads: The workload of each rank, built as in the run.

    Raises:
        ValueError: The directory holds no complete trace of such a run, or the run cannot be replayed.
        OSError: A file is missing.
    """
    size = len(workloads)
    num_parameters = sum(
        parameter.numel() for parameter in workloads[0].build_model().parameters() if parameter.requires_grad
    )
    initial = read_vector(run_dir / "trace.initial.pt", num_parameters)
    finals = [read_vector(run_dir / f"trace.final.rank{rank}.pt", num_parameters) for rank in range(size)]
    return replay_recording(
        Recording(traces, initial, finals),
        workloads,
        algorithms.spec(settings.algorithm),
        settings.of_algorithm,
        settings.optimizer,
        seed=settings.seed,
    )


def workers_in(traces: Sequence[Sequence[Event]]) -> list[int]:
    """Returns the worker of each rank. Raises ValueError if the traces disagree about them."""
    workers = _ranks_of_workers(traces)
    worker_of_rank = {rank: worker for worker, ranks in enumerate(workers) for rank in ranks}
    return [worker_of_rank[rank] for rank in range(len(traces))]


def replay_recording(
    recording: Recording,
    problems: Sequence[Problem],
    spec: AlgorithmSpec,
    settings: Any,
    optimizer: OptimizerSettings,
    *,
    seed: int,
) -> list[Difference]:
    """Replays a recording through the oracle of `spec`, and returns one difference per rank.

    Args:
        problems: The data, model and loss of each rank.
        settings: The algorithm's own settings.

    Raises:
        ValueError: The run cannot be replayed, or the oracle rejects its events.
    """
    if spec.oracle is None:
        raise ValueError(f"{spec.title} has no oracle, so its runs cannot be replayed")
    workers = _ranks_of_workers(recording.traces)
    events = [[e for e in recording.traces[ranks[0]] if e["event"] != "worker"] for ranks in workers]
    num_samples = [[e["num_samples"] for e in trace if e.get("num_samples", 0) > 0] for trace in events]
    gradient = _Gradient(problems, workers, num_samples, optimizer.accumulation_steps)
    replay = algorithms.load(spec.oracle)
    rule = build_rule(optimizer, gradient.parameters)
    expected = replay(recording.initial, events, gradient, rule, settings, seed=seed)
    worker_of_rank = workers_in(recording.traces)
    differences = []
    for rank, final in enumerate(recording.finals):
        worker = worker_of_rank[rank]
        absolute = float(np.abs(final - expected[worker]).max())
        relative = absolute / float(np.abs(expected[worker]).max())
        differences.append(Difference(rank, len(num_samples[worker]), absolute, relative))
    return differences


def _ranks_of_workers(traces: Sequence[Sequence[Event]]) -> list[list[int]]:
    """Returns the ranks of each worker.

    If a whole host is one worker, each of its ranks starts its trace with a "worker" event, and the lowest rank records
    all the other events.
    """
    workers: dict[int, list[int]] = {}
    for rank, trace in enumerate(traces):
        ranks = trace[0]["ranks"] if trace and trace[0]["event"] == "worker" else [rank]
        if rank not in ranks or workers.setdefault(ranks[0], ranks) != ranks:
            raise ValueError(
                f"rank {rank}: the traces disagree about the workers: check that they come from one run"
            )
    return [workers[first] for first in sorted(workers)]


def build_rule(settings: OptimizerSettings, parameters: Sequence[nn.Parameter]) -> Rule:
    """Returns the oracle's equivalent of the run's optimizer. `parameters` are the model's parameters, in order."""
    does_decay = [
        np.full(parameter.numel(), settings.decay_norms_and_biases or parameter.dim() > 1)
        for parameter in parameters
    ]
    decay = settings.weight_decay * np.concatenate(does_decay)
    max_norm = settings.max_grad_norm
    match settings.optimizer:
        case "sgd":
            return SGD(settings.momentum, settings.nesterov, decay, max_norm)
        case "adam" | "adamw" as name:
            beta1, beta2 = settings.adam_betas
            return Adam(beta1, beta2, weight_decay=decay, decoupled=name == "adamw", max_grad_norm=max_norm)
        case "muon":
            raise ValueError("Muon rounds to bfloat16, so the run cannot be replayed: trace a run with adamw")


class _Gradient:
    """The gradient function (`global_view.Gradient`) of a run, computed in float64 from the run's batches and model.

    The steps of each worker must be requested in order.

    Args:
        workloads: The workload of each rank.
        workers: The ranks of each worker. All of them contribute batches to each of the worker's steps.
        num_samples: The number of samples in each step, by worker.
        accumulation_steps: The number of batches per rank and step.
    """

    def __init__(
        self,
        workloads: Sequence[Problem],
        workers: list[list[int]],
        num_samples: list[list[int]],
        accumulation_steps: int,
    ) -> None:
        self._workloads = workloads
        self._workers = workers
        self._num_samples = num_samples
        self._accumulation_steps = accumulation_steps
        self._batches: list[Iterator[Batch]] = [iter(workload.train_batches()) for workload in workloads]
        self._model: nn.Module = workloads[0].build_model().double().train()
        self.parameters = list(self._model.parameters())
        if not all(parameter.requires_grad for parameter in self.parameters):
            raise ValueError(
                "the model has frozen parameters, which a trace does not record, so the run cannot be replayed"
            )
        self.num_parameters = sum(parameter.numel() for parameter in self.parameters)
        self._is_known_deterministic = False

    def __call__(self, worker: int, step: int, x: Vector) -> Vector:
        vector_to_parameters(torch.from_numpy(x), self.parameters)
        total = torch.zeros(self.num_parameters, dtype=torch.float64)
        num_samples = 0
        for rank in self._workers[worker]:
            batches = [
                batch.to(torch.device("cpu"), torch.float64)
                for batch in islice(self._batches[rank], self._accumulation_steps)
            ]
            own_samples = sum(batch.num_samples for batch in batches)
            total += own_samples * self._deterministic_mean(rank, batches)
            num_samples += own_samples
        traced = self._num_samples[worker][step]
        if num_samples != traced:
            raise ValueError(
                f"worker {worker}, step {step}: the trace has {traced} samples but the batch has {num_samples}: "
                "use the same data and settings as the run"
            )
        return (total / num_samples).numpy()

    def _deterministic_mean(self, rank: int, batches: list[Batch]) -> torch.Tensor:
        gradient = self._mean(rank, batches)
        if not self._is_known_deterministic:
            again = self._mean(rank, batches)
            if not torch.allclose(gradient, again, rtol=1e-6, atol=1e-9 * float(gradient.abs().max())):
                raise ValueError(
                    "the model draws random numbers in training (as dropout does), so the run cannot be replayed"
                )
            self._is_known_deterministic = True
        return gradient

    def _mean(self, rank: int, batches: list[Batch]) -> torch.Tensor:
        total = torch.zeros(self.num_parameters, dtype=torch.float64)
        for batch in batches:
            loss = self._workloads[rank].loss(self._model, batch)
            gradients = torch.autograd.grad(loss, self.parameters, allow_unused=True)
            if any(gradient is None for gradient in gradients):
                raise ValueError(
                    "a parameter has no gradient, which a trace does not record, so the run cannot be replayed"
                )
            total += batch.num_samples * parameters_to_vector(gradients)
        return total / sum(batch.num_samples for batch in batches)


def read_traces(run_dir: Path) -> list[list[Event]]:
    """Returns each rank's events after its start event. That of rank 0 gives the number of ranks.

    Raises:
        ValueError: A trace is damaged, or belongs to another run.
        OSError: A trace is missing.
    """
    traces: list[list[Event]] = []
    size = 1
    while (rank := len(traces)) < size:
        path = run_dir / f"trace.rank{rank}.jsonl"
        start, *events = _read_events(path)
        if rank == 0:
            size = max(int(start.get("size", 1)), 1)
        if start != {"event": "start", "rank": rank, "size": size}:
            raise ValueError(f"{path} begins with {start}, not with the start event of rank {rank} of {size}")
        traces.append(events)
    return traces


def _read_events(path: Path) -> list[Event]:
    content = path.read_bytes()
    events = []
    # A damaged byte then shows as a line that is not JSON or not a known event.
    for number, line in enumerate(content.decode(encoding_of(content), "replace").splitlines(), start=1):
        if not line.strip():
            continue
        try:
            event = json.loads(line)
        except json.JSONDecodeError as error:
            raise ValueError(
                f"{path}, line {number}, is not valid JSON ({error.msg}); the run may have been interrupted"
            ) from error
        if not isinstance(event, dict) or "event" not in event:
            raise ValueError(f"{path}, line {number}, is not an event of a trace; restore the file")
        events.append(event)
    if not events:
        raise ValueError(f"{path} is empty; the run may have been interrupted")
    return events


def read_vector(path: Path, num_parameters: int) -> Vector:
    try:
        vector = torch.load(path, map_location="cpu", weights_only=True)
    except (RuntimeError, EOFError, pickle.UnpicklingError) as error:
        raise ValueError(f"{path} is not a tensor file; the run may have been interrupted") from error
    if vector.shape != (num_parameters,):
        raise ValueError(
            f"{path} has shape {tuple(vector.shape)}, but the model has {num_parameters} parameters"
        )
    return vector.double().numpy()
