"""Makes one run of the suite in this process."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch
from torch import nn

from experiments.slow_links.task_suite.plan import (
    ALL_RULES,
    ALL_TASKS,
    ALONE,
    DDP,
    LATENCY_SECONDS,
    STEP_SECONDS,
    Run,
)
from experiments.slow_links.task_suite.problems import Problem
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.shares import Shares, has_batch_statistics
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.research.training.settings.command_line import parse
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.components.vocabulary import PADDING

_MAX_GRAD_NORM, _WARMUP_SHARE = 1.0, 0.1


def train(run: Run) -> dict[str, Any]:
    """Returns the validation loss and accuracy, and the options, traffic and waiting of a distributed run."""
    return train_model(run, new_model(run))


def new_model(run: Run) -> nn.Module:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Subnormal numbers are slow on a CPU.
    problem = ALL_TASKS[run.task].problem()
    torch.manual_seed(run.seed)
    return problem.build_model().train()


def train_model(run: Run, model: nn.Module) -> dict[str, Any]:
    """See `train`. One machine, and hosts that divide its batches, leave their last weights in the model."""
    problem = ALL_TASKS[run.task].problem()
    if run.rule in (ALONE, DDP):
        return _train_in_one_piece(run, problem, model)
    return (_train_divided if ALL_RULES[run.rule].divides else _train_on_cluster)(run, problem, model)


def _train_in_one_piece(run: Run, problem: Problem, model: nn.Module) -> dict[str, Any]:
    """DDP on an infinitely fast link is one machine with all workers' batches."""
    task = ALL_TASKS[run.task]
    (batches,) = problem.shards(1, task.batch_size * (task.num_workers if run.rule == DDP else 1), run.seed)
    optimizer = task.optimizer(model)

    def step(_: int) -> None:
        nn.utils.clip_grad_norm_(model.parameters(), _MAX_GRAD_NORM)
        optimizer.step()

    _take_steps(run, problem, model, optimizer, zip(range(run.steps), batches, strict=False), step)
    return validate(problem, model)


def _train_on_cluster(run: Run, problem: Problem, initial: nn.Module) -> dict[str, Any]:
    task, rule = ALL_TASKS[run.task], ALL_RULES[run.rule]
    seconds_by_rank = [STEP_SECONDS / each for each in rule.speeds or [1] * task.num_workers]
    num_workers = len(seconds_by_rank)
    if rule.speeds:  # Unequal hosts share one stream of batches.
        shards = problem.shards(1, task.batch_size, run.seed) * num_workers
    else:
        shards = problem.shards(num_workers, task.batch_size, run.seed)

    def on_rank(communicator: Communicator) -> dict[str, Any]:
        model, options, clock = copy.deepcopy(initial), rule.options, communicator.clock
        optimizer, step_seconds = task.optimizer(model), seconds_by_rank[communicator.rank]
        if (named := parse(options.split())).chooses_settings:
            chooser = Chooser(
                communicator,
                model,
                optimizer,
                pace="any" if rule.speeds else "equal",
                outer=named.outer_of_auto,
            )
            options = chooser.choose(named.algorithm, seconds_by_rank).candidate.options
        algorithm, start = _algorithm_for(options, model, optimizer, communicator), clock.now()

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
        traffic = {"bits": _bits_per_step(run, algorithm), "options": options}
        with algorithm.consensus():
            traffic["blocked_share"] = (
                max(communicator.allgather(blocked_share)) if rule.speeds else blocked_share
            )
            return validate(problem, model) | traffic if communicator.rank == 0 else {}

    return _on_ranks(run, initial, num_workers, on_rank)


def _train_divided(run: Run, problem: Problem, initial: nn.Module) -> dict[str, Any]:
    """The hosts take the steps of one machine. The time includes the last drain, but not the measurement."""
    task, seconds_by_rank = ALL_TASKS[run.task], [STEP_SECONDS / each for each in ALL_RULES[run.rule].speeds]
    batches = list(islice(problem.shards(1, task.batch_size, run.seed)[0], run.steps))
    typical_rows, min_rows = len(batches[0].targets), 1 + has_batch_statistics(initial)

    def on_rank(communicator: Communicator) -> dict[str, Any]:
        model, clock, rank = copy.deepcopy(initial), communicator.clock, communicator.rank
        optimizer = task.optimizer(model)
        options = ALL_RULES[run.rule].options
        if (named := parse(options.split())).chooses_settings:
            chooser = Chooser(communicator, model, optimizer, outer=named.outer_of_auto)
            chooser.job = Job(typical_rows, run.steps)
            options = chooser.choose(named.algorithm, seconds_by_rank).candidate.options
        algorithm, start = _algorithm_for(options, model, optimizer, communicator), clock.now()
        shares = Shares(algorithm, typical_rows, min_rows)
        shares.begin_with(seconds_by_rank)
        for number, batch in enumerate(batches):
            counts = shares.draw(num_rows := len(batch.targets))
            algorithm.weigh_by([each / num_rows for each in counts])
            _set_rate(run, optimizer, number)
            optimizer.zero_grad()
            if not counts[rank]:
                algorithm.skip_step()
                continue
            part = rows_of(batch, slice(sum(counts[:rank]), sum(counts[: rank + 1])))
            with algorithm.accumulating():
                (problem.loss(model, part) * part.num_samples / task.batch_size).backward()
            clock.sleep(seconds_by_rank[rank] * counts[rank] / num_rows)
            algorithm.step(part.num_samples, loss_divisor=task.batch_size)
        algorithm.finish()
        facts = {"bits": _bits_per_step(run, algorithm), "options": options}
        facts["time_share"] = max(communicator.allgather(clock.now() - start)) / (run.steps * STEP_SECONDS)
        with algorithm.consensus():
            initial.load_state_dict(model.state_dict())
            return validate(problem, model) | facts if rank == 0 else {}

    return _on_ranks(run, initial, len(seconds_by_rank), on_rank)


def rows_of(batch: Batch, rows: slice) -> Batch:
    """Only translation counts its samples, which are the tokens of the targets."""
    inputs, targets = batch.inputs[rows], batch.targets[rows]
    return Batch(inputs, targets, batch.sample_count and int((targets[:, 1:] != PADDING).sum()))


def _algorithm_for(
    options: str, model: nn.Module, optimizer: torch.optim.Optimizer, communicator: Communicator
) -> Algorithm:
    settings = parse(options.split())
    return build_algorithm(
        settings.algorithm,
        model,
        optimizer,
        communicator,
        settings.of_algorithm,
        max_grad_norm=_MAX_GRAD_NORM,
    )


def _bits_per_step(run: Run, algorithm: Algorithm) -> float:
    return 8 * algorithm.stats.bytes_sent / run.steps / algorithm.parameters.num_elements


def _on_ranks(
    run: Run, model: nn.Module, num_workers: int, on_rank: Callable[[Communicator], dict[str, Any]]
) -> dict[str, Any]:
    num_bits = ALL_RULES[run.rule].link_bits * sum(
        each.numel() for each in model.parameters() if each.requires_grad
    )
    link = num_bits * 2 * (num_workers - 1) / num_workers / STEP_SECONDS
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
        _set_rate(run, optimizer, number)
        optimizer.zero_grad()
        problem.loss(model, batch).backward()
        step(batch.num_samples)


def _set_rate(run: Run, optimizer: torch.optim.Optimizer, step: float) -> None:
    for group in optimizer.param_groups:
        group["lr"] = run.rate * rate_factor(step, run.steps)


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
