"""Runs an experiment: every variant with every seed, and the table and figure of the results.

    scripts/experiment experiments/fashion_mnist

Reads settings.yaml and runs.yaml of the experiment's folder, trains in runs/EXPERIMENT/GROUP-VARIANT-seedN, and writes
results.csv, results.md and figure.png into the folder, and the table into the documents that ask for it. Runs that are
finished are not repeated, and a run that was interrupted goes on from its newest checkpoint: the command can be
stopped and given again at any time. What results.csv has of runs that are not on this machine stays there.

runs.yaml: `seeds`; `variants`, name: options; and `num_ranks`, or `groups`, name: {num_ranks, options}, each of which
has all variants. With `baseline`, a variant, the table has the paired differences to it, with their 95 % intervals, and
differences.png shows them. With `known_to_plan: true` besides, they are what scripts/plan knows of accuracy, once
`scripts/algorithms --write` has been given.

With `cluster`, a file of the folder, runs are simulated on that cluster (scripts/simulate), in virtual time: there is
then `num_hosts` instead of `num_ranks`, and a variant may be {options, ranks_per_host}.
"""

from __future__ import annotations

import argparse
import csv
import json
import re
import shlex
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from experiments.harness.experiment_plot import draw_differences
from experiments.harness.readme_tables import documents, insert_table
from pushreduce import workloads
from pushreduce._compat.formats.old_keys import OLD_RESULT_COLUMNS, summary_with_old_keys
from pushreduce._compat.formats.results import migrate_summary
from pushreduce._compat.formats.version import FormatError
from pushreduce.settings.section import SettingsError
from pushreduce.training.reporting.curves import draw_curves
from pushreduce.training.reporting.intervals import show_interval
from pushreduce.training.settings.run import load
from pushreduce.workloads.metric import Metric

ROOT = Path(__file__).resolve().parents[2]
COLUMNS_BEFORE = (
    "group",
    "variant",
    "algorithm",
    "num_ranks",
    "num_workers",
    "seed",
)
COLUMNS_AFTER = (
    "validation_loss",
    "epochs",
    "iteration_ms_mean",
    "compute_ms_mean",
    "blocked_ms_mean",
    "samples_per_second",
    "wall_seconds",
    "commit",
)
"""Between the two: the workload's headline metric, by its name."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("experiment", type=Path, help="folder with settings.yaml and runs.yaml")
    experiment = parser.parse_args().experiment
    try:
        plan = read_plan(experiment)
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    groups = plan["groups"]
    name = experiment.resolve().relative_to(ROOT / "experiments").as_posix().replace("/", "-")
    runs = [  # seed by seed: a table that is not complete yet has all variants
        Run(ROOT / "runs" / name, group, variant, seed)
        for seed in plan["seeds"]
        for group in groups
        for variant in plan["variants"]
    ]
    of_path: dict[Path, Run] = {}
    for run in runs:
        if (other := of_path.setdefault(run.path, run)) != run:
            print(f"error: {other.key} and {run.key} would both be {run.path}: rename one", file=sys.stderr)
            sys.exit(2)
    try:
        write_results(experiment, runs, plan.get("baseline"))
    except (FormatError, SettingsError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    results = read_results(experiment)
    for run in runs:
        if run.key not in results:
            train(experiment, run, plan, groups[run.group])
            write_results(experiment, runs, plan.get("baseline"))


def read_plan(experiment: Path) -> dict[str, Any]:
    """The folder's runs.yaml, always with `groups`; ValueError, in one line, where something is missing."""
    for name in ("settings.yaml", "runs.yaml"):
        if not (experiment / name).is_file() or ROOT / "experiments" not in experiment.resolve().parents:
            raise ValueError(f"{experiment} has no {name} or is elsewhere: name a folder of experiments/")
    path = experiment / "runs.yaml"
    try:
        plan = yaml.safe_load(path.read_text())
    except yaml.YAMLError as error:
        raise ValueError(f"{path}: {' '.join(str(error).split())}") from error
    if not isinstance(plan, dict) or not plan.get("seeds") or not isinstance(plan.get("variants"), dict):
        raise ValueError(f"{path} needs `seeds` and `variants`: see scripts/experiment --help")
    seeds, variants = plan["seeds"], plan["variants"]
    if (
        not isinstance(seeds, list)
        or any(type(seed) is not int for seed in seeds)
        or len({*seeds}) < len(seeds)
    ):
        raise ValueError(f"{path}: seeds must be a list of different whole numbers, as [0, 1, 2]")
    if not variants:
        raise ValueError(f"{path}: give at least one variant, name: options")
    for variant, content in variants.items():
        options = content.get("options") if isinstance(content, dict) else content
        if not isinstance(variant, str) or not isinstance(options, str):
            raise ValueError(
                f"{path}: variant {variant} needs a name and options that are text ('' for none)"
            )
    count = "num_hosts" if "cluster" in plan else "num_ranks"
    groups = plan["groups"] = plan.get("groups") or {"": {count: plan.get(count)}}
    if not isinstance(groups, dict):
        raise ValueError(f"{path}: groups must be a mapping of names to {{{count}, options}}")
    for group, content in groups.items():
        if not isinstance(content, dict) or type(content.get(count)) is not int or content[count] < 1:
            raise ValueError(f"{path}: {f'group {group}' if group else 'it'} needs {count}, a whole number")
    if plan.get("baseline", next(iter(plan["variants"]))) not in plan["variants"]:
        raise ValueError(f"{path}: the baseline {plan['baseline']} is none of the variants")
    return plan


@dataclass(frozen=True)
class Run:
    """One training run of the experiment."""

    folder: Path
    group: str
    variant: str
    seed: int

    @property
    def key(self) -> tuple[str, str, int]:
        return self.group, self.variant, self.seed

    @property
    def path(self) -> Path:
        name = f"{self.group}-{self.variant}-seed{self.seed}".lstrip("-")
        return self.folder / re.sub(r"[^\w.-]+", "-", name)

    @property
    def summary(self) -> dict[str, Any] | None:
        path = self.path / "summary.json"
        return migrate_summary(json.loads(path.read_text()), path) if path.exists() else None


def train(experiment: Path, run: Run, plan: dict[str, Any], group: dict[str, Any]) -> None:
    variant = plan["variants"][run.variant]
    variant = variant if isinstance(variant, dict) else {"options": variant}
    is_resumed = (run.path / "settings.yaml").exists()
    if is_resumed:
        options = ["--resume"]
    else:
        options = ["--settings", str(experiment / "settings.yaml"), "--seed", str(run.seed)]
        options += shlex.split(f"{group.get('options', '')} {variant['options']}")
    options += ["--run-dir", str(run.path)]
    if "cluster" not in plan:
        command = ["mpirun", "-np", str(group["num_ranks"]), sys.executable, str(ROOT / "src" / "train.py")]
    else:
        ranks_per_host = variant.get("ranks_per_host", 1)
        command = [
            sys.executable,
            str(ROOT / "scripts" / "simulate"),
            "--cluster",
            str(experiment / plan["cluster"]),
        ]
        command += ["--num-workers", str(group["num_hosts"] * ranks_per_host)]
        command += ["--ranks-per-host", str(ranks_per_host), "--"]
    command += options
    print("$", shlex.join(command), flush=True)
    code = subprocess.run(command).returncode
    if code:
        sys.exit(f"error: {run.path} ended with code {code}, see above: give the command again to go on")


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Of a CSV file, by its first line's names."""
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def read_results(experiment: Path) -> dict[tuple[str, str, int], dict[str, Any]]:
    """The rows of results.csv by group, variant and seed."""
    path = experiment / "results.csv"
    if not path.exists():
        return {}
    rows = [{"group": "", **row} for row in read_rows(path)]  # files of earlier versions have no groups
    return {(row["group"], row["variant"], int(row["seed"])): row for row in rows}


def write_results(experiment: Path, runs: list[Run], baseline: str | None) -> None:
    headline = workloads.spec(load(experiment / "settings.yaml").data.dataset).metrics[0]
    results = read_results(experiment)
    columns_of_earlier_versions = [name for row in results.values() for name in row]
    for run in runs:
        if run.summary is not None:
            results[run.key] = {"group": run.group, "variant": run.variant, **run.summary}
    rows = [results[run.key] for run in sorted(runs, key=lambda run: run.key) if run.key in results]
    if not rows:
        return
    with (experiment / "results.csv").open("w", newline="") as file:
        columns = (
            *COLUMNS_BEFORE,
            headline.name,
            *COLUMNS_AFTER,
            *columns_of_earlier_versions,
            *OLD_RESULT_COLUMNS,
        )
        writer = csv.DictWriter(
            file, list(dict.fromkeys(columns)), extrasaction="ignore", lineterminator="\n"
        )
        writer.writeheader()
        writer.writerows(map(summary_with_old_keys, rows))
    (experiment / "results.md").write_text(table(rows, baseline, headline))
    for document in (experiment / "README.md", *documents(ROOT)):
        insert_table(document, experiment.resolve() / "results.md")
    if baseline:
        draw_differences(rows, baseline, headline, experiment / "differences.png")
    shown = [
        run.path for run in runs if run.seed == runs[0].seed and run.group == runs[0].group and run.summary
    ]
    if shown:
        draw_curves(shown, experiment / "figure.png")


def table(rows: list[dict[str, Any]], baseline: str | None, headline: Metric) -> str:
    """Mean, spread and extremes of every variant, as Markdown; with a baseline the paired differences to it."""
    columns = ["variant", "ranks", "seeds", f"{headline.label}, mean ± std. dev. (min … max)"]
    if baseline:
        columns += [f"less {baseline}, paired by seed: mean [95 % interval]"]
        columns += [f"validation loss less {baseline}'s, x 1000, likewise"]
    columns += ["iteration, ms, mean: median (min … max)"]
    lines = ["| " + " | ".join(columns) + " |", "|" + "---|" * len(columns)]
    by_key = {(row["group"], row["variant"], int(row["seed"])): row for row in rows}
    for group, variant in dict.fromkeys((row["group"], row["variant"]) for row in rows):
        own = [row for row in rows if (row["group"], row["variant"]) == (group, variant)]
        cells = [f"{group}: {variant}".lstrip(": "), str(own[0]["num_ranks"]), str(len(own))]
        cells += [spread([float(row[headline.name]) for row in own])]
        if baseline:
            pairs = [(row, by_key.get((group, baseline, int(row["seed"])))) for row in own]
            for name, factor, num_digits in ((headline.name, 1, 2), ("validation_loss", 1000, 1)):
                differences = [factor * (float(a[name]) - float(b[name])) for a, b in pairs if b is not None]
                cells += [
                    show_interval(differences, num_digits) if variant != baseline and differences else ""
                ]
        # Runs of earlier versions have another number, the median of a run's iterations: it stays in results.csv.
        milliseconds = [float(row["iteration_ms_mean"]) for row in own if row.get("iteration_ms_mean")]
        cells += [
            f"{statistics.median(milliseconds):.1f} ({min(milliseconds):.1f} … {max(milliseconds):.1f})"
            if milliseconds
            else "-"
        ]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def spread(values: list[float]) -> str:
    deviation = f"{statistics.stdev(values):.2f}" if len(values) > 1 else "-"
    return f"{statistics.mean(values):.2f} ± {deviation} ({min(values):.2f} … {max(values):.2f})"
