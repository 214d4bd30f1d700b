"""Runs an experiment's runs.yaml with `pushreduce sweep`, and compares or publishes its results.

    scripts/experiment experiments/fashion_mnist

It trains in runs/EXPERIMENT, writes results.csv, results.md and the figures there, and prints its table above the
published one. You can stop and restart it at any time.

With --publish, your rows replace the published rows of the same runs, and the directory's tables and plots follow. A
directory whose results.csv is not in git yet, such as a new experiment, is always kept up to date.

`pushreduce sweep --help` lists the keys of runs.yaml. Paths in the options are relative to the current directory, where
the experiments keep their data. With the further key `known_to_plan: true`, `scripts/algorithms --write` passes the
differences to all-reduce SGD on to `pushreduce plan`.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from experiments.harness import own_results
from experiments.harness.checkout import ROOT
from experiments.harness.experiment_plot import draw_differences
from experiments.harness.readme_tables import documents, insert_table
from experiments.harness.table_files import read_rows, write_table
from pushreduce import workloads
from pushreduce.cli import sweep
from pushreduce.cli.entry import clean_exit
from pushreduce.research.sweep import results
from pushreduce.research.sweep import table as tables
from pushreduce.research.sweep.curves import draw_curves
from pushreduce.research.sweep.file import read_sweep_file
from pushreduce.research.sweep.plan import Plan, Run, make_plan
from pushreduce.research.sweep.results import Row
from pushreduce.research.training.settings.run import load
from pushreduce.workloads.workload_spec import Metric

KNOWN_TO_PLAN = "known_to_plan"


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument(
        "experiment", type=Path, help="directory under experiments/ with settings.yaml and runs.yaml"
    )
    sweep.add_choice_options(parser)
    sweep.add_training_options(parser, num_jobs=1)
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
            compute(plan, plan.choose(arguments.groups, arguments.variants, arguments.seeds), arguments)
        if arguments.publish or not _has_published_results(experiment):
            publish(experiment, plan)
        else:
            print(f"{experiment} is unchanged. With --publish, it would get your results.")


def read_plan(experiment: Path) -> Plan:
    """Returns the runs of the experiment's runs.yaml. Raises a one-line ValueError if it is invalid."""
    for name in ("settings.yaml", "runs.yaml"):
        if not (experiment / name).is_file() or ROOT / "experiments" not in experiment.resolve().parents:
            raise ValueError(
                f"{experiment} has no {name} or is outside experiments/: name an experiment's directory, or use "
                "`pushreduce sweep`"
            )
    file = read_sweep_file(experiment / "runs.yaml", ignored_keys=[KNOWN_TO_PLAN])
    return replace(make_plan(file, own_results.folder_of(experiment)), working_directory=Path.cwd())


def compute(plan: Plan, chosen: Sequence[Run], arguments: argparse.Namespace) -> None:
    """Trains the chosen runs with the options of `sweep.add_training_options`, and writes the results under runs/."""
    sweep.sweep(
        plan, chosen, num_jobs=arguments.jobs, replaces_changed=arguments.replace_changed, report=_write_own
    )


def _write_own(plan: Plan, headline: Metric) -> None:
    records = results.records_of(plan)
    rows = _merged(plan, records, {})
    results.write_csv(plan.folder / "results.csv", rows)
    _write_tables(plan.folder, rows, plan.baseline, headline)
    draw_curves(plan, headline, records)


def publish(experiment: Path, plan: Plan) -> None:
    """Puts the runs that have ended into the experiment's own directory, in place of its rows for the same runs."""
    rows = _merged(plan, results.records_of(plan), read_results(experiment))
    results.write_csv(experiment / "results.csv", rows)
    report(experiment, rows, plan.baseline)
    if (figure := plan.folder / "metric.png").exists():
        shutil.copy(figure, experiment / "figure.png")
    print(f"Published {experiment / 'results.csv'}")


def _merged(plan: Plan, records: results.Records, earlier: Mapping[tuple[str, str, int], Row]) -> list[Row]:
    """Returns the sorted rows of the plan's runs that have ended, here or in `earlier`."""
    own = zip(plan.runs, results.rows_of(plan, records), strict=True)
    rows = {**earlier, **{run.key: row for run, row in own if row["status"] != results.UNFINISHED}}
    return [rows[key] for key in sorted(run.key for run in plan.runs) if key in rows]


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


def _redraw(experiment: Path, plan: Plan) -> None:
    rows = list(read_results(experiment).values())
    if not rows:
        raise ValueError(f"{experiment} has no results to draw: leave out --redraw")
    report(experiment, rows, plan.baseline)
    print(f"Drawn from the published rows, without training:\n\n{(experiment / 'results.md').read_text()}")


def read_results(experiment: Path) -> dict[tuple[str, str, int], dict[str, Any]]:
    """Returns the rows of results.csv by group, variant and seed."""
    path = experiment / "results.csv"
    if not path.exists():
        return {}
    rows = [{"group": "", **row} for row in read_rows(path)]  # Older files have no groups.
    return {(row["group"], row["variant"], int(row["seed"])): row for row in rows}


def report(experiment: Path, rows: Sequence[Row], baseline: str | None) -> None:
    """Writes results.md and differences.png from the rows of results.csv, and copies the table into the pages."""
    headline = workloads.spec(load(experiment / "settings.yaml").data.dataset).metrics[0]
    _write_tables(experiment, rows, baseline, headline)
    for document in documents(ROOT):
        insert_table(document, experiment.resolve() / "results.md")


def _write_tables(folder: Path, rows: Sequence[Row], baseline: str | None, headline: Metric) -> None:
    write_table(folder / "results.md", table(rows, baseline, headline))
    if baseline:
        draw_differences(
            list(filter(tables.has_finished, rows)), baseline, headline, folder / "differences.png"
        )


def table(rows: Sequence[Row], baseline: str | None, headline: Metric) -> str:
    """Returns the published form of a sweep's table, which has the iteration time and fits on a page."""
    # Older runs recorded the median iteration time instead of the mean. The table never mixes the two.
    kind = "mean" if tables.numbers(rows, "iteration_ms_mean") else "median"
    iteration = tables.Column(
        f"{kind.capitalize()} iteration time (ms), median over seeds (min … max)",
        partial(_median_and_range, f"iteration_ms_{kind}"),
    )
    columns = [*tables.headline_columns(rows, headline, baseline), iteration]
    return tables.markdown(tables.cells(rows, columns))


def _median_and_range(name: str, rows: Sequence[Row]) -> str:
    values = tables.numbers(rows, name)
    return f"{statistics.median(values):.1f} ({min(values):.1f} … {max(values):.1f})" if values else "-"


if __name__ == "__main__":
    main()
