"""Trains every combination of options and seeds in a file, and writes a CSV file, a table and mean curves.

    cluster: cluster.yaml
    options: --model mlp --epochs 5
    seeds: [0, 1, 2]
    grid: {learning-rate: [0.05, 0.1]}
    variants:
      LASGD: --algorithm lasgd
      SGP: {options: --algorithm sgp, grid: {tau: [0, 1]}}

After Ctrl-C or SIGTERM, the same command trains what is missing. A run that diverges is a row of the results. The exit
code is 2 if the file has a mistake or a run has failed. Paths in the file are relative to it.

keys of the file:
  options         the options of `pushreduce train` that all runs share
  settings        their settings file (default: settings.yaml, if it is there)
  seeds           a list of whole numbers (default: [0])
  grid            a list of values for each option, of which all combinations are trained
  variants        the things to compare, as `name: options`
  groups          the conditions under each of which all variants are compared, as `name: options`
  cluster         a cluster file, on which the runs are simulated. num_hosts and ranks_per_host override it.
  launcher        mpirun (the default), horovodrun or torchrun, with any of its options, for real ranks
  num_ranks       the number of ranks of a run
  baseline        a variant, to which the table shows the differences at equal seeds
  metric          the name of the metric by which the runs are compared (default: the first, such as top-1)
  target          a value of that metric, such as 95 for top-1, to which the table and a figure show the time
  straggler_slowness
                  the factor on the step time of the last simulated rank

A variant or a group can also be a mapping with options, grid, cluster, num_ranks, num_hosts, ranks_per_host and
straggler_slowness. A grid may list the last five beside options.
"""

from __future__ import annotations

import argparse
import multiprocessing
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import chdir
from functools import cache, partial
from pathlib import Path

from pushreduce import workloads
from pushreduce.cli import simulate
from pushreduce.cli.entry import clean_exit
from pushreduce.research.sweep import processes, results, table, used_settings
from pushreduce.research.sweep.definitions import Definition, num_workers_of
from pushreduce.research.sweep.file import read_sweep_file
from pushreduce.research.sweep.plan import Plan, Run, make_plan
from pushreduce.research.training.settings import command_line
from pushreduce.settings.command_line import Parser
from pushreduce.settings.error_text import in_one_line
from pushreduce.settings.spelling import is_python_file
from pushreduce.settings.tables import text_table
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.workload_spec import Metric


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce sweep", description=__doc__)
    parser.add_argument("file", type=Path, metavar="FILE", help="The YAML file of the sweep.")
    parser.add_argument(
        "--output",
        type=Path,
        metavar="FOLDER",
        help="The folder of the runs and the results. (default: runs/NAME beside the file NAME.yaml)",
    )
    add_choice_options(parser)
    add_training_options(parser, num_jobs=1)
    return parser


def add_choice_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that give the arguments of `Plan.choose`."""
    for name, kind, metavar in (("groups", str, "NAME"), ("variants", str, "NAME"), ("seeds", int, "N")):
        text = f"Train only these {name}. The results still cover all runs."
        parser.add_argument(f"--{name}", nargs="+", type=kind, default=[], metavar=metavar, help=text)


def add_training_options(parser: argparse.ArgumentParser, *, num_jobs: int) -> None:
    """Adds the options that give the keyword arguments of `sweep`."""
    parser.add_argument(
        "--jobs",
        type=int,
        default=num_jobs,
        metavar="N",
        help="Train N runs at once. This changes no simulated result, but real runs slow each other down. "
        "(default: %(default)s)",
    )
    parser.add_argument(
        "--replace-changed",
        action="store_true",
        help="Delete the runs whose options or files have changed since they started, and train them again.",
    )


def main() -> None:
    """Trains the missing runs, writes the results, and prints the main columns of the table."""
    given = build_parser().parse_args()
    with clean_exit("error"):
        folder = given.output or given.file.parent / "runs" / given.file.stem
        plan = make_plan(read_sweep_file(given.file), folder)
        chosen = plan.choose(given.groups, given.variants, given.seeds)
        sweep(plan, chosen, num_jobs=given.jobs, replaces_changed=given.replace_changed, report=_report)


def sweep(
    plan: Plan,
    chosen: Sequence[Run],
    *,
    num_jobs: int,
    replaces_changed: bool,
    report: Callable[[Plan, Metric], None],
) -> None:
    """Checks all runs of the plan, and trains the unfinished ones among those chosen.

    Args:
        report: writes the results, given the headline metric. It is also called after a failure or a signal, so that
            no earlier results stay in the folder.

    Raises:
        ValueError: if a run has wrong options or has changed since it started, or at the end if one has failed.
    """
    if num_jobs < 1:
        raise ValueError(f"--jobs {num_jobs} would train nothing: give 1 or more")
    definitions, headline = _check(plan)
    changed = {run: name for run in plan.runs if (name := definitions[run].change_since_start(run))}
    if changed and not replaces_changed:
        run, name = next(iter(changed.items()))
        raise ValueError(
            f"{name} is not the same as when {run.path} started: undo the change, or add --replace-changed to delete "
            f"the affected runs ({len(changed)} of {len(plan.runs)}) and train them again"
        )
    if others_changed := [run for run in changed if run not in chosen]:
        raise ValueError(
            f"{others_changed[0].path} has changed too, but is not among the chosen runs: leave out --groups, "
            "--variants and --seeds, or delete it"
        )
    plan.folder.mkdir(parents=True, exist_ok=True)
    for run in changed:
        processes.discard(run)
    for graph in dict.fromkeys(definitions[run].graph for run in chosen if definitions[run].graph):
        print(graph)
    missing = {run: definitions[run] for run in chosen if results.status_of(run) == results.UNFINISHED}
    print(f"{len(missing)} of {len(chosen)} runs are left to train in {plan.folder}", flush=True)
    try:
        failures = processes.train(missing, plan.working_directory, num_jobs)
    finally:
        # The workload of a user's own data knows its metric only once it has been built.
        if metrics := results.metrics_of(plan):
            headline = plan.headline_among(metrics)
        report(plan, headline)
    if failures:
        raise ValueError(f"{failures[0]}; the same command tries the failed runs ({len(failures)}) again")


def _check(plan: Plan) -> tuple[dict[Run, Definition], Metric]:
    """Returns the definition of each run and the headline metric, or raises ValueError for the first mistake."""
    # Plug-ins register their names and options for a whole process, and two versions of one would clash.
    by_plugins: dict[frozenset[str], list[Run]] = {}
    first_seed = plan.runs[0].seed
    for run in plan.runs:
        if run.seed == first_seed:
            files = frozenset(word for word in run.options if ".py" in word)
            by_plugins.setdefault(files, []).append(run)
    define = partial(_define, opens_own_data=plan.file.metric is not None or plan.file.is_target_in_percent)
    found: dict[Run, tuple[Definition, tuple[Metric, ...]]] = {}
    for runs in by_plugins.values():
        with (
            chdir(plan.working_directory),
            ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool,
        ):
            found |= zip(runs, pool.map(define, runs), strict=True)
    headlines = {run: plan.headline_among(metrics) for run, (_, metrics) in found.items()}
    headline = headlines[plan.runs[0]]
    for run, other in headlines.items():
        if other.name != headline.name:
            raise run.origin.place.error(
                f"{headline.title} and {other.title} cannot be compared: make a sweep for each"
            )
    by_line = {(run.group, run.variant): definition for run, (definition, _) in found.items()}
    return {run: by_line[run.group, run.variant] for run in plan.runs}, headline


def _define(run: Run, *, opens_own_data: bool) -> tuple[Definition, tuple[Metric, ...]]:
    """Returns a run's definition and metrics. Those of a user's file are right only with `opens_own_data`."""
    command, *arguments = run.arguments
    try:
        settings = simulate.parse(arguments)[0] if command == "simulate" else command_line.parse(arguments)
        data = settings.data
        spec = workloads.spec(data.dataset)
        spec.check_paths(data, settings.of_workload)
        metrics = spec.metrics
        if opens_own_data and is_python_file(data.dataset):
            plain = DataSettings(
                dataset=data.dataset, data_dir=data.data_dir, model=data.model, shards=data.shards
            )
            metrics = _own_metrics(plain, num_workers_of(run, settings) or run.num_ranks)
        return Definition.of(run, settings), metrics
    except (ValueError, OSError) as error:
        message = in_one_line(error)
        raise run.origin.place_of(message).error(f"{run.title}: {message}") from error


@cache
def _own_metrics(settings: DataSettings, num_workers: int) -> tuple[Metric, ...]:
    """Returns the metrics of a user's data set. It has to build that, which may take long."""
    return workloads.build_workload(settings, seed=0, rank=0, size=num_workers).metrics


def _report(plan: Plan, headline: Metric) -> None:
    # --help should not have to wait a second for matplotlib.
    from pushreduce.research.sweep.curves import draw_curves, remove_figures_of_former_metrics

    remove_figures_of_former_metrics(plan)
    records = results.records_of(plan)
    rows = results.rows_of(plan, records)
    results.write_csv(plan.folder / "results.csv", rows)
    headline_columns = table.headline_columns(rows, headline, plan.baseline)
    times = table.time_columns(plan.clock, headline, plan.target)
    other_metrics = [metric for metric in results.metrics_of(plan) if metric.name != headline.name]
    further = table.further_columns(rows, other_metrics)
    used = table.used_columns(rows, used_settings.USED_SETTINGS)
    unasked = used_settings.unasked_differences(plan.runs, rows)
    note = used_settings.note_on(unasked)
    whole = table.cells(rows, [*headline_columns, *times, *further, *used])
    (plan.folder / "results.md").write_text(table.markdown(whole) + note, encoding="utf-8")
    draw_curves(plan, headline, records)
    lines = table.cells(rows, [headline_columns[0], *times, *table.used_columns(rows, unasked)])
    print("\n" + text_table(lines, justify="left"))
    print(f"{table.footnote(lines)}{note}\nThe whole table, results.csv and the figures are in {plan.folder}")
