"""Holds a run made with `--trace` against the oracle: the same events and batches must give the same
parameters.

Owns recomputing the run's gradients in float64. The algorithms are their rooms' (`oracle.py`); batches, model and loss
are the workload's own, which the oracle does not check. Files are `traces.py`'s, the verdict `cli/replay.py`'s.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from pushreduce import algorithms
from pushreduce.algorithms.oracles.global_view import SGD, Adam, Event, Rule, Vector
from pushreduce.simulation.traces import read_trace, read_vector
from pushreduce.training.settings.optimizer import OptimizerSettings
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Workload


@dataclass(frozen=True)
class Difference:
    """Between a rank's final parameters and the oracle's."""

    rank: int
    num_steps: int
    absolute: float
    """Largest over the parameters."""
    relative: float
    """The same by the oracle's largest parameter."""


def replay_run(run_dir: Path, settings: Settings, workloads: Sequence[Workload]) -> list[Difference]:
    """Replays the trace in `run_dir`; one difference a rank.

    Args:
        run_dir: of a run from its first step on (not resumed).
        settings: the run's.
        workloads: one a rank, as the run had them.

    Raises:
        ValueError: what is there is no whole trace of such a run, or the run cannot be replayed; one line.
        OSError: a file is missing.
    """
    replayed, num_steps = _replay(run_dir, settings, workloads)
    differences = []
    for rank, expected in enumerate(replayed):
        final = read_vector(run_dir / f"trace.final.rank{rank}.pt", len(expected))
        absolute = float(np.abs(final - expected).max())
        relative = absolute / float(np.abs(expected).max())
        differences.append(Difference(rank, num_steps[rank], absolute, relative))
    return differences


def _replay(run_dir: Path, settings: Settings, workloads: Sequence[Workload]) -> tuple[Vector, list[int]]:
    """The oracle's final parameters by rank, float64 [num_ranks, d], and every rank's number of steps."""
    traces = [read_trace(run_dir, rank, len(workloads)) for rank in range(len(workloads))]
    workers = _ranks_of_workers(traces)
    events = [[e for e in traces[ranks[0]] if e["event"] != "worker"] for ranks in workers]
    num_samples = [[e["num_samples"] for e in trace if e.get("num_samples", 0) > 0] for trace in events]
    gradient = _Gradient(workloads, workers, num_samples, settings.optimizer.accumulation_steps)
    initial = read_vector(run_dir / "trace.initial.pt", gradient.num_parameters)
    spec = algorithms.spec(settings.algorithm)
    if spec.oracle is None:
        raise ValueError(f"{spec.title} has no oracle: it cannot be replayed")
    replay, rule = algorithms.load(spec.oracle), build_rule(settings.optimizer, gradient.parameters)
    replayed = replay(initial, events, gradient, rule, settings.of_algorithm, seed=settings.seed)
    worker_of_rank = {rank: worker for worker, ranks in enumerate(workers) for rank in ranks}
    by_rank = [worker_of_rank[rank] for rank in range(len(workloads))]
    return replayed[by_rank], [len(num_samples[worker]) for worker in by_rank]


def _ranks_of_workers(traces: Sequence[Sequence[Event]]) -> list[list[int]]:
    """Every worker's ranks. Where a host is one, all its ranks say so first, and the lowest has the other events."""
    workers: dict[int, list[int]] = {}
    for rank, trace in enumerate(traces):
        ranks = trace[0]["ranks"] if trace and trace[0]["event"] == "worker" else [rank]
        if rank not in ranks or workers.setdefault(ranks[0], ranks) != ranks:
            raise ValueError(f"rank {rank}: the traces disagree about workers: are they of one run?")
    return [workers[first] for first in sorted(workers)]


def build_rule(settings: OptimizerSettings, parameters: Sequence[nn.Parameter]) -> Rule:
    """The oracle's form of the run's optimizer; `parameters` are the model's, in its order."""
    does_decay = [
        np.full(parameter.numel(), settings.decay_norms_and_biases or parameter.dim() > 1)
        for parameter in parameters
    ]
    decay, max_norm = settings.weight_decay * np.concatenate(does_decay), settings.max_grad_norm
    match settings.optimizer:
        case "sgd":
            return SGD(settings.momentum, settings.nesterov, decay, max_norm)
        case "adam" | "adamw" as name:
            beta1, beta2 = settings.adam_betas
            return Adam(beta1, beta2, weight_decay=decay, decoupled=name == "adamw", max_grad_norm=max_norm)


class _Gradient:
    """`global_view.Gradient` of a run: its own batches and model, in float64. Steps must be asked for in
    order.

    Args:
        workloads: one a rank.
        workers: the ranks of each; all of a worker's take a batch in each of its steps.
        num_samples: of every step, by worker.
        accumulation_steps: batches of a rank and step.
    """

    def __init__(
        self,
        workloads: Sequence[Workload],
        workers: list[list[int]],
        num_samples: list[list[int]],
        accumulation_steps: int,
    ) -> None:
        self._workloads, self._workers, self._num_samples = workloads, workers, num_samples
        self._accumulation_steps = accumulation_steps
        self._batches: list[Iterator[Batch]] = [iter(workload.train_batches()) for workload in workloads]
        self._model: nn.Module = workloads[0].build_model().double().train()
        self.parameters = list(self._model.parameters())
        if not all(parameter.requires_grad for parameter in self.parameters):
            raise ValueError(
                "the model has frozen parameters, which a trace does not hold: it cannot be replayed"
            )
        self.num_parameters = sum(parameter.numel() for parameter in self.parameters)
        self._is_known_to_repeat = False

    def __call__(self, worker: int, step: int, x: Vector) -> Vector:
        vector_to_parameters(torch.from_numpy(x), self.parameters)
        total, num_samples = torch.zeros(self.num_parameters, dtype=torch.float64), 0
        for rank in self._workers[worker]:
            batches = [
                batch.to(torch.device("cpu"), torch.float64)
                for batch in islice(self._batches[rank], self._accumulation_steps)
            ]
            own_samples = sum(batch.num_samples for batch in batches)
            total += own_samples * self._repeatable_mean(rank, batches)
            num_samples += own_samples
        traced = self._num_samples[worker][step]
        if num_samples != traced:
            raise ValueError(
                f"worker {worker}, step {step}: {traced} samples in the trace, {num_samples} in the batch: are "
                "data and settings those of the run?"
            )
        return (total / num_samples).numpy()

    def _repeatable_mean(self, rank: int, batches: list[Batch]) -> torch.Tensor:
        gradient = self._mean(rank, batches)
        if not self._is_known_to_repeat:
            again = self._mean(rank, batches)
            if not torch.allclose(gradient, again, rtol=1e-6, atol=1e-9 * float(gradient.abs().max())):
                raise ValueError(
                    "the model draws random numbers in training (dropout?): it cannot be replayed"
                )
            self._is_known_to_repeat = True
        return gradient

    def _mean(self, rank: int, batches: list[Batch]) -> torch.Tensor:
        total = torch.zeros(self.num_parameters, dtype=torch.float64)
        for batch in batches:
            loss = self._workloads[rank].loss(self._model, batch)
            gradients = torch.autograd.grad(loss, self.parameters, allow_unused=True)
            if any(gradient is None for gradient in gradients):
                raise ValueError(
                    "a parameter has no gradient, which a trace does not tell: it cannot be replayed"
                )
            total += batch.num_samples * parameters_to_vector(gradients)
        return total / sum(batch.num_samples for batch in batches)
