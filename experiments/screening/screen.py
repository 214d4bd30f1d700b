"""Trains every variant of trials.yaml in its groups with every seed, and writes results.csv and the table.

    OMP_NUM_THREADS=1 python -m experiments.screening.screen

Runs in results.csv are not repeated, so you can stop and restart the script.
"""

from __future__ import annotations

import csv
import shlex
import statistics
from pathlib import Path
from typing import Any

import torch
import yaml
from tqdm import tqdm

from experiments.benchmark.machine import describe_machine
from experiments.harness.table_files import read_rows, write_table
from experiments.screening.batched_rules import RULES
from experiments.screening.batched_training import fashion_mnist, perceptron, train
from pushreduce.training.reporting.intervals import format_interval
from pushreduce.training.settings.command_line import parse

FOLDER = Path(__file__).resolve().parent
SETTINGS = FOLDER.parent / "many_workers" / "settings.yaml"
TRIALS, RESULTS = FOLDER / "trials.yaml", FOLDER / "results.csv"
BASELINE = "SGD-AR"

Curves = dict[tuple[str, str], dict[int, list[float]]]
"""The top-1 % at equal intervals of a run, by group and variant, and then by seed."""


def main() -> None:
    torch.set_flush_denormal(True)  # The momenta of dead units become denormal, which is slow.
    trials, commit = yaml.safe_load(TRIALS.read_text()), describe_machine()["commit"]
    if not RESULTS.exists():
        RESULTS.write_text("group,variant,seed,commit,top1_percent\n")
    planned, known = planned_seeds(trials), read_curves(RESULTS)
    missing = [(*key, seed) for key in planned for seed in planned[key] if seed not in known.get(key, ())]
    for group, variant, seed in tqdm(missing, unit="run"):
        curve = run(trials["groups"][group], trials["variants"][variant], seed)
        with RESULTS.open("a", newline="") as file:
            row = [group, variant, seed, commit, " ".join(f"{top1:.2f}" for top1 in curve)]
            csv.writer(file, lineterminator="\n").writerow(row)
    report()


def planned_seeds(trials: dict[str, Any]) -> dict[tuple[str, str], list[int]]:
    """Returns the seeds to train, by group and variant."""
    return {
        (group, variant): trials["seeds"]
        + (trials["more_seeds"] if variant in content.get("with_more_seeds", ()) else [])
        for group, content in trials["groups"].items()
        for variant in (BASELINE, *content["variants"])
    }


def report() -> None:
    """Writes the table from results.csv."""
    curves, planned = read_curves(RESULTS), planned_seeds(yaml.safe_load(TRIALS.read_text()))
    text = table({key: curves[key] for key in planned})
    write_table(FOLDER / "results.md", text)
    print(text)


def run(group: dict[str, Any], variant: str | dict[str, Any], seed: int) -> list[float]:
    """Returns the accuracy curve of one run. `group` and `variant` are entries of trials.yaml."""
    variant = {"options": variant} if isinstance(variant, str) else dict(variant)
    options = shlex.split(f"{group.get('options', '')} {variant.pop('options')}")
    settings = parse(["--settings", str(SETTINGS), "--seed", str(seed), *options])
    training, test = fashion_mnist()
    model = perceptron(training.inputs.shape[1], group.get("width", 64), seed)
    build = RULES[variant.pop("rule", settings.algorithm)]
    rule = build(list(model.parameters()), group["num_workers"], settings, **variant)
    return train(rule, model, group["num_workers"], training, test)


def read_curves(path: Path) -> Curves:
    """Reads the curves of a results.csv."""
    curves: Curves = {}
    for row in read_rows(path):
        curve = [float(each) for each in row["top1_percent"].split()]
        curves.setdefault((row["group"], row["variant"]), {})[int(row["seed"])] = curve
    return curves


def table(curves: Curves) -> str:
    """Returns a Markdown table of the final accuracies and their differences to each group's baseline."""
    lines = [
        f"| Group | Variant | Seeds | Top-1 % | Difference to {BASELINE}, paired by seed, mean [95 % interval] |",
        "|---" * 5 + "|",
    ]
    for (group, variant), by_seed in curves.items():
        mean = statistics.mean(curve[-1] for curve in by_seed.values())
        differences = [curve[-1] - curves[group, BASELINE][seed][-1] for seed, curve in by_seed.items()]
        title, interval = (f"**{group}**", "") if variant == BASELINE else ("", format_interval(differences))
        lines.append(f"| {title} | {variant} | {len(by_seed)} | {mean:.2f} | {interval} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    main()
