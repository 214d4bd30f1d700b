"""Measures whether hosts that wait for gradients in few bits end with the uncompressed run's loss and weights.

    python -m experiments.slow_links.task_suite.few_bits
    python -m experiments.slow_links.task_suite.few_bits --tasks readme --formats 2:3 8:8 --num-seeds 5

A format is HOSTS:BITS, or HOSTS:BITS:SHARDS for hybrid sharding. Runs that are in
runs/slow_links-task_suite/few_bits.csv are not repeated. It takes one core.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import torch
from torch import nn

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.slow_links.task_suite import data
from experiments.slow_links.task_suite.problems import Problem
from experiments.slow_links.task_suite.tasks import TASKS
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.bit_chooser import EARLY_BITS, EARLY_ROUNDS
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.setting import compression_of_width
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.components.vocabulary import PADDING

HERE = Path(__file__).parent
_NUM_PIECES = 4
"""Every run computes a batch in these pieces, so that dropout and BatchNorm are the same for any number of hosts."""
_EXACT, _RESHUFFLED = "1:32", "reshuffled"
_TOLERANCE = 0.01
_UNITS = "hosts", "bits", "shards"
_WARMUP_SHARE = 0.1
Row = dict[str, Any]


def _rows_of(batch: Batch, rows: slice) -> Batch:
    """Returns a part of a batch. Only translation counts its samples, which are the tokens of the targets."""
    inputs, targets = batch.inputs[rows], batch.targets[rows]
    return Batch(inputs, targets, batch.sample_count and int((targets[:, 1:] != PADDING).sum()))


@torch.no_grad()
def _validation_loss(problem: Problem, model: nn.Module) -> float:
    model.eval()
    torch.manual_seed(0)  # The loss may add noise.
    num_samples = sum(each.num_samples for each in problem.validation)
    total = sum(problem.loss(model, each).item() * each.num_samples for each in problem.validation)
    return total / num_samples if math.isfinite(total) else math.inf


def _train(name: str, form: str, seed: int) -> tuple[Row, torch.Tensor]:
    """Returns the last loss with the bits per weight and step, and the change of the weights."""
    task = TASKS[name]
    problem = task.problem()
    num_hosts, bits, num_shards = map(int, f"{_EXACT if form == _RESHUFFLED else form}:1".split(":")[:3])
    torch.manual_seed(seed)
    model = problem.build_model().train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    first = nn.utils.parameters_to_vector(trained).detach()
    optimizer = task.optimizer(model)
    order_seed = seed + 100 * (form == _RESHUFFLED)
    batches = list(islice(problem.batches(task.batch_size, order_seed), task.num_steps))

    def shards_of(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
        """Divides a tensor by rows, as FSDP2 does. The format treats each shard as a matrix of its own."""
        return tensor.chunk(num_shards) if num_shards > 1 else [tensor]

    shards = [shard for parameter in trained for shard in shards_of(parameter.detach())]

    def own_gradients(step: int, host: int) -> dict[int, torch.Tensor | None]:
        batch = batches[step]
        bounds = [len(batch.targets) * piece // _NUM_PIECES for piece in range(_NUM_PIECES + 1)]
        model.zero_grad()
        for piece in range(host, _NUM_PIECES, num_hosts):
            if bounds[piece] < bounds[piece + 1]:
                torch.manual_seed((seed * task.num_steps + step) * _NUM_PIECES + piece)
                part = _rows_of(batch, slice(bounds[piece], bounds[piece + 1]))
                (problem.loss(model, part) * (num_hosts * part.num_samples / batch.num_samples)).backward()
        gradients = (torch.zeros_like(each) if each.grad is None else each.grad for each in trained)
        return dict(enumerate(shard for gradient in gradients for shard in shards_of(gradient)))

    def on_host(communicator: Communicator) -> int:
        # The hosts' weights are equal, so they share one model.
        early = compression_of_width(max(bits, EARLY_BITS))
        buckets = GradientBuckets(communicator, shards, early)
        for step in range(task.num_steps):
            if step == EARLY_ROUNDS:
                buckets.set_compression(compression_of_width(bits))
            buckets.send(own_gradients(step, communicator.rank))
            means = buckets.wait()
            if communicator.rank == 0:
                ordered = (means[index] for index in range(len(shards)))
                for parameter in trained:
                    parameter.grad = torch.cat(list(islice(ordered, len(shards_of(parameter)))))
                nn.utils.clip_grad_norm_(trained, 1.0)
                for group in optimizer.param_groups:
                    group["lr"] = task.rate * _rate_factor(name, step)
                optimizer.step()
            communicator.barrier()
        return buckets.bytes_sent

    num_bytes = SimulatedCluster(num_hosts).run(on_host)[0]
    result = {"loss": _validation_loss(problem, model), "bits": 8 * num_bytes / task.num_steps / len(first)}
    return result, nn.utils.parameters_to_vector(trained).detach() - first


def _rate_factor(name: str, step: int) -> float:
    """Returns a linear warm-up, followed by a linear decay to zero."""
    if name == "readme":  # The example warms up for 20 steps.
        return min(step / 20, (400 - step) / 380)
    num_steps = TASKS[name].num_steps
    return min((step + 1) / _WARMUP_SHARE, (num_steps - step) / (1 - _WARMUP_SHARE)) / num_steps


def _measure(path: Path, task: str, seed: int, forms: Sequence[str]) -> None:
    rows = read_rows(path) if path.exists() else []
    done = {row["format"] for row in rows if (row["task"], int(row["seed"])) == (task, seed)}
    # The distance of a reshuffled run hardly depends on the seed.
    missing = [form for form in (*([_RESHUFFLED] if seed == 0 else []), *forms) if form not in done]
    if not missing:
        return
    its_result, exact = _train(task, _EXACT, seed)
    for form in (_EXACT, *missing):
        result, change = (its_result, exact) if form == _EXACT else _train(task, form, seed)
        row = {"task": task, "format": form, "seed": seed, **result}
        row["apart"] = float(torch.dist(change, exact) / exact.norm())
        print(row, flush=True)
        replace_rows(path, [row], ["task", "format", "seed"])


def _cell(rows: Sequence[Row], form: str) -> str:
    """Returns the excess of the mean loss and the mean distance, in bold if they miss the yardstick."""
    if not (own := [row for row in rows if row["format"] == form]):
        return ""
    seeds = {row["seed"] for row in own}
    exact = [float(row["loss"]) for row in rows if row["format"] == _EXACT and row["seed"] in seeds]
    excess = fmean(float(row["loss"]) for row in own) - fmean(exact)
    error = stdev(exact) / len(exact) ** 0.5 if len(exact) > 1 else 0.0
    apart = fmean(float(row["apart"]) for row in own)
    holds = excess <= max(_TOLERANCE * fmean(exact), error) and apart < _apart_of_reshuffled(rows)
    text = f"{excess / fmean(exact):+.1%}, {apart:.2f} (n = {len(own)})".replace("%", " %")
    return text if holds else f"**{text}**"


def _apart_of_reshuffled(rows: Sequence[Row]) -> float:
    return next(float(row["apart"]) for row in rows if row["format"] == _RESHUFFLED)


def _table(rows: Sequence[Row]) -> str:
    forms = sorted({row["format"] for row in rows} - {_EXACT, _RESHUFFLED})
    lines = []
    for name, task in TASKS.items():
        if own := [row for row in rows if row["task"] == name]:
            losses = [float(row["loss"]) for row in own if row["format"] == _EXACT]
            loss = f"{fmean(losses):.3f}" + (f" ± {stdev(losses):.3f}" if len(losses) > 1 else "")
            lines.append(
                [task.title, loss, f"{_apart_of_reshuffled(own):.2f}", *(_cell(own, form) for form in forms)]
            )
    titles = [", ".join(map(" ".join, zip(form.split(":"), _UNITS, strict=False))) for form in forms]
    return markdown_table(["Task", "Uncompressed loss", "Reshuffled", *titles], lines)


def report(folder: Path) -> None:
    """Writes the table of the rows in `folder`."""
    write_table(folder / "few_bits.md", _table(read_rows(folder / "few_bits.csv")))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--tasks", nargs="*", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--formats", nargs="+", default=["2:2", "4:4"])
    parser.add_argument("--num-seeds", type=int, default=5)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Subnormal numbers are slow on a CPU.
    data.prepare()
    with own_results.beside(HERE, ["few_bits.csv", "few_bits.md"], publish=arguments.publish) as folder:
        for seed in range(arguments.num_seeds):
            for task in arguments.tasks:
                _measure(folder / "few_bits.csv", task, seed, arguments.formats)
        report(folder)


if __name__ == "__main__":
    main()
