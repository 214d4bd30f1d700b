"""Makes one run of the suite in this process."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from experiments.task_suite.plan import ALONE, AUTO, DDP, LATENCY_SECONDS, RULES, STEP_SECONDS, TASKS, Run
from experiments.task_suite.problems import Problem
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.engine.worker import build_algorithm
from pushreduce.training.settings.command_line import parse
from pushreduce.workloads.batches import Batch

_MAX_GRAD_NORM, _WARMUP_SHARE = 1.0, 0.1


def train(run: Run) -> dict[str, Any]:
    """Returns the validation loss and accuracy, and the options, traffic and waiting of a distributed run."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Subnormal numbers are slow on a CPU.
    problem = TASKS[run.task].problem()
    torch.manual_seed(run.seed)
    model = problem.build_model().train()
    return (_train_in_one_piece if run.rule in (ALONE, DDP) else _train_on_cluster)(run, problem, model)


def _train_in_one_piece(run: Run, problem: Problem, model: nn.Module) -> dict[str, Any]:
    """DDP on an infinitely fast link is one machine with all workers' batches."""
    task = TASKS[run.task]
    (batches,) = problem.shards(1, task.batch_size * (task.num_workers if run.rule == DDP else 1), run.seed)
    optimizer = task.optimizer(model)

    def step(_: int) -> None:
        nn.utils.clip_grad_norm_(model.parameters(), _MAX_GRAD_NORM)
        optimizer.step()

    _take_steps(run, problem, model, optimizer, zip(range(run.steps), batches, strict=False), step)
    return validate(problem, model)


def _train_on_cluster(run: Run, problem: Problem, initial: nn.Module) -> dict[str, Any]:
    task, rule = TASKS[run.task], RULES[run.rule]
    seconds_by_rank = [STEP_SECONDS / each for each in rule.speeds or [1] * task.num_workers]
    num_workers = len(seconds_by_rank)
    if rule.speeds:  # Unequal hosts share one stream of batches.
        shards = problem.shards(1, task.batch_size, run.seed) * num_workers
    else:
        shards = problem.shards(num_workers, task.batch_size, run.seed)
    num_parameters = sum(each.numel() for each in initial.parameters() if each.requires_grad)

    def on_rank(communicator: Communicator) -> dict[str, Any]:
        model, options, clock = copy.deepcopy(initial), rule.options, communicator.clock
        optimizer, step_seconds = task.optimizer(model), seconds_by_rank[communicator.rank]
        if options == AUTO:
            for group in optimizer.param_groups:
                group["lr"] = run.rate
            chooser = Chooser(communicator, model, optimizer, pace="any" if rule.speeds else "equal")
            options = chooser.choose(max(seconds_by_rank), seconds_by_rank=seconds_by_rank).candidate.options
        settings, start = parse(options.split()), clock.now()
        algorithm = build_algorithm(
            settings.algorithm,
            model,
            optimizer,
            communicator,
            settings.of_algorithm,
            max_grad_norm=_MAX_GRAD_NORM,
        )

        def step(num_samples: int) -> None:
            clock.sleep(step_seconds)
            algorithm.step(num_samples)

        def by_time() -> Iterator[float]:
            begin = clock.now()
            while round((clock.now() - begin + step_seconds) / STEP_SECONDS) <= run.steps:
                yield (clock.now() - begin) / STEP_SECONDS

        numbers = by_time() if rule.speeds else range(run.steps)
        _take_steps(
            run, problem, model, optimizer, zip(numbers, shards[communicator.rank], strict=False), step
        )
        blocked_share = algorithm.stats.blocked_seconds / (clock.now() - start)
        traffic = {"bits": 8 * algorithm.stats.bytes_sent / run.steps / num_parameters, "options": options}
        with algorithm.consensus():
            traffic["blocked_share"] = (
                max(communicator.allgather(blocked_share)) if rule.speeds else blocked_share
            )
            return validate(problem, model) | traffic if communicator.rank == 0 else {}

    link = rule.link_bits * num_parameters * 2 * (num_workers - 1) / num_workers / STEP_SECONDS
    cluster = ClusterModel(num_workers, link, latency_seconds=LATENCY_SECONDS, step_seconds=STEP_SECONDS)
    return simulated_cluster(cluster, seed=run.seed).run(on_rank)[0]


def _take_steps(
    run: Run,
    problem: Problem,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterator[tuple[float, Batch]],
    step: Callable[[int], None],
) -> None:
    """Takes a step for each batch, which comes with its place in the schedule."""
    for number, batch in batches:
        for group in optimizer.param_groups:
            group["lr"] = run.rate * rate_factor(number, run.steps)
        optimizer.zero_grad()
        problem.loss(model, batch).backward()
        step(batch.num_samples)


def rate_factor(step: float, num_steps: int) -> float:
    """Returns a linear warm-up, followed by a linear decay to zero."""
    return min((step + 1) / _WARMUP_SHARE, (num_steps - step) / (1 - _WARMUP_SHARE)) / num_steps


@torch.no_grad()
def validate(problem: Problem, model: nn.Module) -> dict[str, Any]:
    model.eval()
    torch.manual_seed(0)  # The loss may add noise.
    num_samples = sum(each.num_samples for each in problem.validation)
    loss = (
        sum(problem.loss(model, each).item() * each.num_samples for each in problem.validation) / num_samples
    )
    result = {"loss": loss if math.isfinite(loss) else math.inf}
    if problem.has_classes:
        hits = sum((model(each.inputs).argmax(1) == each.targets).sum().item() for each in problem.validation)
        result["accuracy"] = hits / num_samples
    return result
