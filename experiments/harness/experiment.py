"""Runs every variant of an experiment with every seed, and writes the table and plots of the results.

    scripts/experiment experiments/fashion_mnist

It reads settings.yaml and runs.yaml from the experiment's directory and trains in runs/EXPERIMENT/GROUP-VARIANT-seedN.
It writes results.csv, results.md and figure.png into runs/EXPERIMENT, and prints its table above the published one.
You can stop and restart it at any time. Your finished runs are not repeated, and an interrupted run resumes from its
newest checkpoint.

With --publish, your rows replace the published rows of the same runs, and the directory's tables and plots follow. A
directory whose results.csv is not in git yet, such as a new experiment, is always kept up to date.

Keys of runs.yaml:
    seeds           a list of integers
    variants        a mapping from each name to its training options
    num_ranks       the number of ranks, unless `groups` is given
    groups          a mapping from each name to {num_ranks, options}; every group runs all variants
    baseline        a variant; the table and differences.png show paired differences to it, with 95 % intervals
    known_to_plan   if true, `scripts/algorithms --write` passes those differences on to `pushreduce plan`
    cluster         a file in the directory; runs are then simulated on that cluster, `num_hosts` replaces
                    `num_ranks`, and a variant may be {options, ranks_per_host}
"""

from __future__ import annotations

import argparse
import difflib
import statistics
import subprocess
from itertools import product
from pathlib import Path
from typing import Any

import yaml

from experiments.harness import own_results
from experiments.harness.checkout import ROOT
from experiments.harness.experiment_plot import draw_differences
from experiments.harness.experiment_runs import Run, refuse_outdated, train_missing
from experiments.harness.readme_tables import documents, insert_table
from experiments.harness.table_files import read_rows, write_rows, write_table
from pushreduce import workloads
from pushreduce.cli.entry import clean_exit
from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.settings import yaml_text
from pushreduce.training.reporting.curves import draw_curves
from pushreduce.training.reporting.intervals import format_interval
from pushreduce.training.settings.run import load
from pushreduce.workloads.workload_spec import Metric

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
"""The workload's headline metric goes between COLUMNS_BEFORE and COLUMNS_AFTER."""
_KEYS = {"seeds", "variants", "num_ranks", "num_hosts", "groups", "baseline", "known_to_plan", "cluster"}


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument(
        "experiment", type=Path, help="directory under experiments/ with settings.yaml and runs.yaml"
    )
    parser.add_argument("--groups", nargs="+", metavar="NAME", help="train only these groups")
    parser.add_argument("--variants", nargs="+", metavar="NAME", help="train only these variants")
    parser.add_argument("--seeds", nargs="+", type=int, metavar="N", help="train only these seeds")
    add_jobs_option(parser, default=1)
    parser.add_argument(
        "--redraw",
        action="store_true",
        help="train nothing, and draw the published rows' table and plot again",
    )
    arguments = parser.parse_args()
    experiment = arguments.experiment
    with clean_exit("error"):
        plan = read_plan(experiment)
        if arguments.redraw:
            _redraw(experiment, plan)
            return
        with own_results.beside(experiment, ["results.md"], publish=False):
            runs = compute(
                experiment,
                groups=arguments.groups,
                variants=arguments.variants,
                seeds=arguments.seeds,
                num_jobs=arguments.jobs,
            )
        if arguments.publish or not _has_published_results(experiment):
            publish(experiment, runs)
        else:
            print(f"{experiment} is unchanged. With --publish, it would get your results.")


def add_jobs_option(parser: argparse.ArgumentParser, *, default: int) -> None:
    parser.add_argument(
        "--jobs",
        type=int,
        default=default,
        metavar="N",
        help=f"train N runs at once, which changes no result on a simulated cluster (default: {default})",
    )


def compute(
    experiment: Path,
    *,
    groups: list[str] | None = None,
    variants: list[str] | None = None,
    seeds: list[int] | None = None,
    num_jobs: int,
) -> list[Run]:
    """Trains the chosen runs, writes the results of all finished ones under runs/, and returns all planned runs.

    Raises:
        ValueError: if the plan or a choice is invalid, or if a stored run no longer matches the plan.
    """
    if num_jobs < 1:
        raise ValueError(f"--jobs {num_jobs} would train nothing: give 1 or more")
    plan = read_plan(experiment)
    _headline(experiment)  # This checks settings.yaml once, and not in every run.
    runs = _planned_runs(experiment, plan)
    chosen = set(
        product(
            _chosen(plan, "groups", groups),
            _chosen(plan, "variants", variants),
            _chosen(plan, "seeds", seeds),
        )
    )
    for run in runs:
        refuse_outdated(experiment, run, plan)
    try:
        train_missing(experiment, [run for run in runs if run.key in chosen], plan, num_jobs)
    finally:
        write_results(experiment, runs, plan.get("baseline"), output=own_results.folder_of(experiment))
    return runs


def publish(experiment: Path, runs: list[Run]) -> None:
    """Puts the finished runs into the experiment's own directory, in place of its rows for the same runs."""
    write_results(experiment, runs, read_plan(experiment).get("baseline"))
    print(f"Published {experiment / 'results.csv'}")


def _chosen(plan: dict[str, Any], key: str, names: list[Any] | None) -> list[Any]:
    for name in names or ():
        if name not in plan[key]:
            raise ValueError(f"{name!r} is not among the {key}: choose from {list(plan[key])}")
    return names or list(plan[key])


def _planned_runs(experiment: Path, plan: dict[str, Any]) -> list[Run]:
    runs = [  # Seeds are the outer loop, so that an incomplete table already has all variants.
        Run(own_results.folder_of(experiment), group, variant, seed)
        for seed in plan["seeds"]
        for group in plan["groups"]
        for variant in plan["variants"]
    ]
    of_path: dict[Path, Run] = {}
    for run in runs:
        if (other := of_path.setdefault(run.path, run)) != run:
            raise ValueError(f"{other.key} and {run.key} would both use {run.path}: rename one")
    return runs


def _has_published_results(experiment: Path) -> bool:
    """Returns whether git tracks the experiment's results.csv. Outside a clone, any such file counts as published."""
    if not (experiment / "results.csv").exists():
        return False
    if not (ROOT / ".git").exists():
        return True
    tracked = subprocess.run(
        ["git", "ls-files", "results.csv"], cwd=experiment, capture_output=True, timeout=60
    )
    return bool(tracked.returncode or tracked.stdout)


def _redraw(experiment: Path, plan: dict[str, Any]) -> None:
    rows = list(read_results(experiment).values())
    if not rows:
        raise ValueError(f"{experiment} has no results to draw: leave out --redraw")
    report(experiment, rows, plan.get("baseline"))
    print(f"Drawn from the published rows, without training:\n\n{(experiment / 'results.md').read_text()}")


def read_plan(experiment: Path) -> dict[str, Any]:
    """Returns the experiment's runs.yaml, always with `groups`. Raises a one-line ValueError if it is invalid."""
    for name in ("settings.yaml", "runs.yaml"):
        if not (experiment / name).is_file() or ROOT / "experiments" not in experiment.resolve().parents:
            raise ValueError(
                f"{experiment} has no {name} or is outside experiments/: name an experiment's directory"
            )
    path = experiment / "runs.yaml"
    try:
        yaml_text.parse(path.read_text())  # It refuses repeated names, but does not know merge keys.
        plan = yaml.safe_load(path.read_text())
    except yaml.YAMLError as error:
        raise ValueError(f"{path}: {' '.join(str(error).split())}") from error
    if not isinstance(plan, dict) or not plan.get("seeds") or not isinstance(plan.get("variants"), dict):
        raise ValueError(f"{path} needs `seeds` and `variants`: see scripts/experiment --help")
    for key in plan.keys() - _KEYS:  # Other keys may hold notes.
        if similar := difflib.get_close_matches(str(key), _KEYS, cutoff=0.8):
            raise ValueError(f"{path}: unknown key {key}: did you mean {similar[0]}?")
    seeds, variants = plan["seeds"], plan["variants"]
    if (
        not isinstance(seeds, list)
        or any(type(seed) is not int for seed in seeds)
        or len({*seeds}) < len(seeds)
    ):
        raise ValueError(f"{path}: seeds must be a list of distinct integers, such as [0, 1, 2]")
    if not variants:
        raise ValueError(f"{path}: list at least one variant as `name: options`")
    for variant, content in variants.items():
        options = content.get("options") if isinstance(content, dict) else content
        if not isinstance(variant, str) or not isinstance(options, str):
            raise ValueError(
                f"{path}: variant {variant} needs a string as its name and as its options ('' for none)"
            )
    count = "num_hosts" if "cluster" in plan else "num_ranks"
    groups = plan["groups"] = plan.get("groups") or {"": {count: plan.get(count)}}
    if not isinstance(groups, dict):
        raise ValueError(f"{path}: groups must be a mapping of names to {{{count}, options}}")
    for group, content in groups.items():
        if not isinstance(content, dict) or type(content.get(count)) is not int or content[count] < 1:
            raise ValueError(
                f"{path}: {f'group {group}' if group else 'the plan'} needs {count}, a positive integer"
            )
    if plan.get("baseline", next(iter(plan["variants"]))) not in plan["variants"]:
        raise ValueError(f"{path}: the baseline {plan['baseline']} is not one of the variants")
    if "cluster" in plan:
        load_cluster_model(experiment / plan["cluster"])
    return plan


def read_results(experiment: Path) -> dict[tuple[str, str, int], dict[str, Any]]:
    """Returns the rows of results.csv by group, variant and seed."""
    path = experiment / "results.csv"
    if not path.exists():
        return {}
    rows = [{"group": "", **row} for row in read_rows(path)]  # Older files have no groups.
    return {(row["group"], row["variant"], int(row["seed"])): row for row in rows}


def write_results(
    experiment: Path, runs: list[Run], baseline: str | None, *, output: Path | None = None
) -> None:
    """Merges the finished runs into results.csv, and updates the table and the plots.

    Args:
        output: a folder that gets the results of these runs alone, in place of the experiment's directory.
    """
    headline = _headline(experiment)
    folder = output or experiment
    results = {} if output else read_results(experiment)
    columns_of_earlier_versions = [name for row in results.values() for name in row]
    for run in runs:
        if run.summary is not None:
            results[run.key] = {"group": run.group, "variant": run.variant, **run.summary}
    rows = [results[run.key] for run in sorted(runs, key=lambda run: run.key) if run.key in results]
    if not rows:
        return
    columns = (*COLUMNS_BEFORE, headline.name, *COLUMNS_AFTER, *columns_of_earlier_versions)
    write_rows(folder / "results.csv", rows, list(dict.fromkeys(columns)))
    report(experiment, rows, baseline, output=output)
    shown = [
        run.path for run in runs if run.seed == runs[0].seed and run.group == runs[0].group and run.summary
    ]
    if shown:
        draw_curves(shown, folder / "figure.png")


def report(
    experiment: Path, rows: list[dict[str, Any]], baseline: str | None, *, output: Path | None = None
) -> None:
    """Writes results.md and differences.png from the rows of results.csv, and copies the table into the pages."""
    headline = _headline(experiment)
    folder = output or experiment
    write_table(folder / "results.md", table(rows, baseline, headline))
    for document in documents(ROOT):
        insert_table(document, folder.resolve() / "results.md")
    if baseline:
        draw_differences(rows, baseline, headline, folder / "differences.png")


def _headline(experiment: Path) -> Metric:
    return workloads.spec(load(experiment / "settings.yaml").data.dataset).metrics[0]


def table(rows: list[dict[str, Any]], baseline: str | None, headline: Metric) -> str:
    """Returns a Markdown table with each variant's mean, spread and range, and its paired differences to a baseline."""
    columns = ["Variant", "Ranks", "Seeds", f"{headline.label}, mean ± std. dev. (min … max)"]
    if baseline:
        columns += [f"Difference to {baseline}, paired by seed, mean [95 % interval]"]
        columns += [f"Validation loss minus {baseline}'s (x 1000), mean [95 % interval]"]
    # Older runs recorded the median iteration time instead of the mean. The table never mixes the two.
    kind = "mean" if any(row.get("iteration_ms_mean") for row in rows) else "median"
    iteration = f"iteration_ms_{kind}"
    columns += [f"{kind.capitalize()} iteration time (ms), median over seeds (min … max)"]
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
                    format_interval(differences, num_digits) if variant != baseline and differences else ""
                ]
        milliseconds = [float(row[iteration]) for row in own if row.get(iteration)]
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


if __name__ == "__main__":
    main()
