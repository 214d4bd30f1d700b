"""Collects the accuracies for `pushreduce plan` from the experiments whose `runs.yaml` has `known_to_plan: true`.

These experiments train to the end, use one learning rate for all variants, and measure top-1.
`pushreduce.research.simulation.accuracy` interprets the numbers.
"""

from __future__ import annotations

import csv
import io
import shlex
import statistics
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from experiments.harness.experiment import KNOWN_TO_PLAN, read_results
from pushreduce import algorithms
from pushreduce.research.simulation.planning import variants
from pushreduce.research.sweep.table import has_finished
from pushreduce.research.training.reporting.intervals import half_width_95
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings import yaml_text

COLUMNS = ("options", "num_workers", "data", "points", "half_width", "seeds", "experiment")


def measured_accuracies(experiments: Path) -> str:
    """Returns CSV text with one row for each variant of the planner in each experiment group that trained it.

    Args:
        experiments: the experiments/ directory.
    """
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(COLUMNS)
    folders = {
        path.parent.relative_to(experiments).as_posix(): path.parent
        for path in experiments.rglob("runs.yaml")
    }
    writer.writerows(sorted((*row, name) for name, folder in folders.items() for row in _rows(folder)))
    return text.getvalue()


def _rows(experiment: Path) -> Iterator[tuple[Any, ...]]:
    """Yields the rows of one experiment, without its name."""
    plan = yaml_text.parse((experiment / "runs.yaml").read_text())
    if not plan.get(KNOWN_TO_PLAN):
        return
    results = read_results(experiment)
    if not all(map(has_finished, results.values())):
        raise ValueError(f"a mean would hide the diverged runs of {experiment}: remove its {KNOWN_TO_PLAN}")
    planned = [each.options for each in variants() if each.options and not each.worker_is_host]
    for group, content in plan.get("groups", {"": {}}).items():
        options = {variant: _options(each) for variant, each in plan["variants"].items()}
        top1: dict[str, dict[int, float]] = {variant: {} for variant in options}
        num_workers = {}
        for (of_group, variant, seed), row in results.items():
            if of_group == group and variant in options:
                top1[variant][seed] = float(row["top1_percent"])
                num_workers[variant] = int(row["num_workers"])
        (baseline,) = (
            variant for variant, own in options.items() if algorithms.spec(_parsed(own).algorithm).is_baseline
        )
        data = "skewed" if "--shards dirichlet" in _options(content) else "alike"
        for variant, own in options.items():
            seeds = top1[variant].keys() & top1[baseline].keys()
            differences = [top1[variant][seed] - top1[baseline][seed] for seed in sorted(seeds)]
            if variant == baseline or len(differences) < 2:
                continue
            mean, half_width = statistics.mean(differences), half_width_95(differences)
            numbers = (f"{mean:.2f}", f"{half_width:.2f}", len(differences))
            count = num_workers[variant]
            for each in planned:
                # The planner ignores the optimizer, and with some optimizers the defaults for many workers are those
                # for one.
                if _rule(own, count) in (_rule(each, count), _rule(each, 1)):
                    yield each, count, data, *numbers


def _options(part: str | Mapping[str, Any]) -> str:
    return part if isinstance(part, str) else part.get("options", "")


@cache
def _parsed(options: str) -> Settings:
    return parse(shlex.split(options))


@cache
def _rule(options: str, num_workers: int) -> tuple[str, Any]:
    """Returns the algorithm and its settings, which identify a variant regardless of its name or explicit defaults."""
    settings = _parsed(options)
    return settings.algorithm, settings.for_workers(num_workers).of_algorithm
