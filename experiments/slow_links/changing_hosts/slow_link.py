"""Adds a host with a slow link to two simulated hosts with fast links, and writes their losses to slow_link.md.

    python -m experiments.slow_links.changing_hosts.slow_link
    python -m experiments.slow_links.changing_hosts.slow_link --tasks convolutional --num-seeds 1

The hosts train tasks of the suite with the real protocol. All runs take about 20 minutes on one core.
"""

from __future__ import annotations

import copy
import math
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from statistics import fmean, stdev
from typing import NamedTuple
from unittest.mock import patch

import torch

import pushreduce
from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.host_network import SimulatedHosts, SimulatedNetwork
from experiments.slow_links.task_suite import data
from experiments.slow_links.task_suite.plan import TASKS
from experiments.slow_links.task_suite.training import rate_factor, validate
from pushreduce.algorithms.worker.membership import grouping, host
from pushreduce.communication.interface.communicator import Communicator

HERE = Path(__file__).parent
_TASKS = "convolutional", "recurrent", "perceptron"
_NUM_BATCHES, _STEP_SECONDS, _ROUND_TRIP_SECONDS = 6000, 0.15, 0.005
_SLOW_BYTES_PER_WEIGHT = 300e3 / 8 / 2e6
"""In each second. That is 300 kbit/s for 2 M weights, or 20 Mbit/s for 135 M."""


class Fleet(NamedTuple):
    labels: str
    """The host `s` has the slow link."""
    has_groups: bool = True
    share_of_batches: float = 1.0


FLEETS = {
    "Two hosts": Fleet("ab"),
    "Two hosts, a shorter job": Fleet("ab", share_of_batches=0.75),
    "With a slow third": Fleet("abs"),
    "The same, without groups": Fleet("abs", has_groups=False),
}


def train(name: str, fleet: Fleet, seed: int) -> tuple[float, float]:
    """Returns the validation loss and the virtual seconds."""
    task, problem = TASKS[name], TASKS[name].problem()
    num_batches = round(_NUM_BATCHES * fleet.share_of_batches)
    torch.manual_seed(seed)
    initial = problem.build_model().train()
    batches = list(islice(problem.shards(1, task.batch_size, seed)[0], num_batches))
    world = SimulatedHosts(fleet.labels, fleet.labels, seed=seed, round_trip_seconds=_ROUND_TRIP_SECONDS)

    def on_host(communicator: Communicator, network: SimulatedNetwork) -> tuple[torch.nn.Module, float]:
        model = copy.deepcopy(initial)
        if network.label == "s":
            network.bytes_per_second = _SLOW_BYTES_PER_WEIGHT * sum(
                each.numel() for each in model.parameters()
            )
        optimizer = pushreduce.DistributedOptimizer(
            task.optimizer(model),
            model,
            "streaming",
            join="simulated",
            communicator=communicator,
            max_grad_norm=1.0,
        )
        for (number,) in pushreduce.SharedBatchSampler(
            range(num_batches), 1, optimizer, epochs=1, shuffle=False
        ):
            for group in optimizer.param_groups:
                group["lr"] = task.first_rate * max(rate_factor(optimizer.global_samples, num_batches), 0.0)
            optimizer.zero_grad()
            problem.loss(model, batches[number]).backward()
            network.sleep(_STEP_SECONDS)
            optimizer.step(num_samples=1)
        optimizer.finish()
        seconds = network.now()
        optimizer.close()
        return model, seconds

    with (
        patch.object(host, "connect", lambda _: world.hosts[world.scheduler.running_rank()]),
        nullcontext() if fleet.has_groups else patch.object(grouping, "_LONG_SECONDS", math.inf),
    ):
        model, seconds = world.run(on_host)[0] or (initial, math.nan)
    return validate(problem, model)["loss"], seconds


def _cell(runs: list[tuple[float, float]]) -> str:
    losses, seconds = zip(*runs, strict=True)
    return f"{fmean(losses):.3f}{f' ± {stdev(losses):.3f}' if len(runs) > 1 else ''} ({fmean(seconds):.0f} s)"


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=_TASKS)
    parser.add_argument("--num-seeds", type=int, default=2)
    arguments = parser.parse_args()
    data.prepare()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Subnormal numbers are slow on a CPU.
    seeds = range(arguments.num_seeds)
    lines = [
        [
            TASKS[name].title,
            *(_cell([train(name, fleet, seed) for seed in seeds]) for fleet in FLEETS.values()),
        ]
        for name in arguments.tasks
    ]
    with own_results.beside(HERE, ["slow_link.md"], publish=arguments.publish) as folder:
        write_table(folder / "slow_link.md", markdown_table(["Task", *FLEETS], lines))


if __name__ == "__main__":
    main()
