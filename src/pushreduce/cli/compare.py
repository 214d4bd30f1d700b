"""Compares finished runs: a table on the terminal and a PNG.

    scripts/compare runs/digits-allreduce runs/digits-lasgd --output compare.png

The table has a column a run: first the settings in which the runs differ, then the results; what they have in
common stands below it. A run that is missing or has not finished is an error (exit code 2).
"""

from __future__ import annotations

import argparse
import shutil
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

from pushreduce._compat.formats.settings import migrate_settings
from pushreduce.cli.entry import clean_exit
from pushreduce.training.reporting.run_metadata import RunMetadata
from pushreduce.training.reporting.summary import Summary, read_summary, shown_rows
from pushreduce.training.settings.run import all_rules

# (key of summary.json, heading, format)
RESULTS = (
    ("num_ranks", "ranks", "{}"),
    ("num_workers", "workers", "{}"),
    ("memory_model_sizes", "extra memory, models", "{:g}"),
    # Means: where not every step waits, a median shows none that does.
    ("iteration_ms_mean", "iteration ms", "{:.2f}"),
    ("loading_ms_mean", "loading ms", "{:.2f}"),
    ("compute_ms_mean", "compute ms", "{:.2f}"),
    ("blocked_ms_mean", "blocked ms", "{:.2f}"),
    ("samples_per_second", "samples/s", "{:,.0f}"),
    ("consensus_distance_updates", "workers apart, updates", "{:.3g}"),
    ("wall_seconds", "wall s", "{:.1f}"),
)
# They say where a run is kept and how it was begun, not what it was.
IGNORED_SETTINGS = {"run_dir", "resume", "trace", "evaluate"}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("runs", nargs="+", type=Path, metavar="RUN", help="directory of a finished run")
    parser.add_argument("--output", type=Path, default=Path("compare.png"), help="default: %(default)s")
    arguments = parser.parse_args()
    with clean_exit("compare"):
        settings = [read_settings(run) for run in arguments.runs]
        summaries = [read_summary(run) for run in arguments.runs]
        if not arguments.output.parent.is_dir():
            raise ValueError(f"{arguments.output.parent} is no directory; make it or choose another --output")
        names = short_names(arguments.runs)
        for one, summary in zip(settings, summaries, strict=True):
            one.update(definitions(summary))
        # Where time is stretched, none compares as it is.
        if any(summary.get("time_stretch", 1.0) != 1 for summary in summaries):
            for one, summary in zip(settings, summaries, strict=True):
                one["time_stretch"] = summary.get("time_stretch", 1.0)
        differing = differing_settings(settings)
        print_table(names, settings, differing, summaries)
        # Imported here, as the table need not wait a second for matplotlib.
        from pushreduce.training.reporting.curves import draw_comparison

        draw_comparison(arguments.runs, summaries, names, arguments.output)
    print(f"\n{arguments.output}")


def read_settings(run: Path) -> dict[str, Any]:
    """The settings of a run, flat: the name of an option -> value, without those that it does not use."""
    if not run.is_dir():
        raise ValueError(f"{run} is no directory; give the directories of finished runs")
    path = run / "settings.yaml"
    if not path.is_file():
        raise ValueError(f"{run} is not the directory of a run: it has no settings.yaml")
    flat: dict[str, Any] = {}
    try:
        tree = yaml.safe_load(path.read_text(encoding="utf-8"))
    except yaml.YAMLError as error:
        raise ValueError(f"{path} is not YAML: {' '.join(str(error).split())}") from error
    if not isinstance(tree, dict):
        raise ValueError(f"{path} holds no settings: leave that run out")
    for key, value in migrate_settings(tree, path).items():
        if isinstance(value, dict):
            flat.update(value)
        else:
            flat[key] = value
    ignored = set(IGNORED_SETTINGS)
    for unused, condition, allowed in all_rules():
        if condition in flat and flat[condition] not in allowed:
            ignored.update(unused)
    return {key: value for key, value in flat.items() if key not in ignored}


def definitions(summary: Summary) -> dict[str, str]:
    """What must be the same in runs whose metrics are compared, where there is such a thing: their vocabulary."""
    metrics = RunMetadata.from_json(summary["declared"]).metrics
    return {f"{metric.name}_is": metric.definition for metric in metrics if metric.definition}


def short_names(runs: Sequence[Path]) -> list[str]:
    """The directories' names; their whole paths where names are the same."""
    names = [run.resolve().name for run in runs]
    return names if len(set(names)) == len(names) else [str(run) for run in runs]


def differing_settings(settings: Sequence[dict[str, Any]]) -> list[str]:
    """The names of the settings that differ between runs that have them, in the order of the settings."""
    keys = dict.fromkeys(key for one in settings for key in one)
    return [key for key in keys if len({show(one[key]) for one in settings if key in one}) > 1]


def print_table(
    names: Sequence[str],
    settings: Sequence[dict[str, Any]],
    differing: Sequence[str],
    summaries: Sequence[Summary],
) -> None:
    """Prints a column a run, and below what all runs have in common."""
    results = [declared_results(summary) for summary in summaries]
    headings = list(dict.fromkeys(heading for one in results for heading in one))
    columns = [["run", *(key.replace("_", "-") for key in differing), *headings]]
    for name, one, result in zip(names, settings, results, strict=True):
        columns.append(
            [name, *(show(one.get(key)) for key in differing), *(result.get(key, "-") for key in headings)]
        )
    widths = [max(map(len, column)) for column in columns]
    for row in zip(*columns, strict=True):
        cells = [cell.rjust(width) for cell, width in zip(row, widths, strict=True)]
        cells[0] = row[0].ljust(widths[0])
        print("  ".join(cells))
    if len(settings) > 1:
        every = {key: value for one in settings for key, value in one.items() if key not in differing}
        in_all = {key: value for key, value in every.items() if all(key in one for one in settings)}
        in_some = {key: value for key, value in every.items() if key not in in_all}
        for heading, values in (
            ("settings in common", in_all),
            ("settings that only some of these have", in_some),
        ):
            if values:
                words = ", ".join(f"{key.replace('_', '-')} {show(value)}" for key, value in values.items())
                width = shutil.get_terminal_size().columns
                print("\n" + textwrap.fill(f"{heading}: {words}", width, break_on_hyphens=False))


def declared_results(summary: Summary) -> dict[str, str]:
    """Heading -> what stands below it: what every run has, and what its workload and algorithm declare."""
    run_metadata = RunMetadata.from_json(summary["declared"])
    common = {
        heading: "-" if summary.get(key) is None else form.format(summary[key])
        for key, heading, form in RESULTS
    }
    size = {heading: common[heading] for heading in ("ranks", "workers")}
    metrics = {
        metric.label: metric.show(summary[metric.name]).removesuffix(f" {metric.unit}")
        for metric in run_metadata.metrics
    }
    shown = {title: f"{value:.4g}" for title, value in shown_rows(summary, run_metadata)}
    return size | metrics | common | shown


def show(value: Any) -> str:
    return "-" if value is None else str(value).lower() if isinstance(value, bool) else str(value)
