"""The table of `pushreduce compare`: the settings in which finished runs differ, and their results."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pushreduce import algorithms
from pushreduce.research.training.reporting.metrics import RunMetadata
from pushreduce.research.training.reporting.summary import Summary, shown_rows
from pushreduce.research.training.settings.migrations import migrate_settings
from pushreduce.research.training.settings.run import all_rules, run_settings, settings_class
from pushreduce.settings.file import load_values
from pushreduce.settings.section import documented_option, leaves
from pushreduce.settings.spelling import is_choice
from pushreduce.settings.tables import text_table

# Each entry has a key of summary.json, a heading and a format.
RESULTS = (
    ("num_ranks", "ranks", "{}"),
    ("num_workers", "workers", "{}"),
    ("memory_model_sizes", "extra memory, models", "{:g}"),
    # These are means, because a median would hide waiting that happens only in some steps.
    ("iteration_ms_mean", "iteration ms", "{:.2f}"),
    ("loading_ms_mean", "loading ms", "{:.2f}"),
    ("compute_ms_mean", "compute ms", "{:.2f}"),
    ("blocked_ms_mean", "blocked ms", "{:.2f}"),
    ("samples_per_second", "samples/s", "{:,.0f}"),
    ("training_error_percent", "training error %", "{:.2f}"),
    ("consensus_training_loss", "training loss, consensus model", "{:.4f}"),
    ("training_loss", "workers' own loss, last epoch", "{:.4f}"),
    ("consensus_distance_mean", "mean consensus distance", "{:.3g}"),
    ("consensus_distance_updates_mean", "the same / mean update", "{:.3g}"),
    ("megabytes_sent", "MB sent by a worker", "{:,.1f}"),
    ("wall_seconds", "training time s", "{:.1f}"),
)
# These settings say where a run is stored and how it was started, and do not affect its results.
IGNORED_SETTINGS = {"run_dir", "resume", "trace", "evaluate"}


def print_comparison(
    names: Sequence[str], settings: Sequence[dict[str, Any]], summaries: Sequence[Summary]
) -> None:
    """Prints the table of runs, given the results of `read_settings` and `read_summary` for each."""
    defaults = run_settings()
    is_stretched = any(summary.get("time_stretch", 1.0) != 1 for summary in summaries)
    shown = []
    for one, summary in zip(settings, summaries, strict=True):
        values = one | definitions(summary)
        if is_stretched:  # Times cannot be compared without knowing the factor.
            values["time_stretch"] = summary.get("time_stretch", 1.0)
        shown.append(
            {documented_option(defaults, key).removeprefix("--"): value for key, value in values.items()}
        )
    print_table(names, shown, differing_settings(shown), summaries)


def read_settings(run: Path) -> dict[str, Any]:
    """Returns the settings of a run as a flat dictionary, without those that have no effect in that run."""
    if not run.is_dir():
        raise ValueError(f"{run} is not a directory: give the directories of finished runs")
    path = run / "settings.yaml"
    if not path.is_file():
        raise ValueError(f"{run} is not the directory of a run: it has no settings.yaml")
    tree = load_values(settings_class(), path, kind="settings file", migrate=migrate_settings)
    if not isinstance(tree, dict) or not tree:
        raise ValueError(f"{path} holds no settings: leave that run out")
    return settings_that_apply(tree)


def settings_that_apply(tree: dict[str, Any]) -> dict[str, Any]:
    """Flattens the sections of a run's settings, and leaves out those that have no effect in that run."""
    flat: dict[str, Any] = {}
    for key, value in tree.items():
        if isinstance(value, dict):
            flat.update(value)
        else:
            flat[key] = value
    ignored = set(IGNORED_SETTINGS)
    # The rules do not know which shared settings a plug-in uses, but its run could change only those.
    is_plugin = flat.get("algorithm") not in algorithms.BUILT_IN
    used = {name for name, default in leaves(run_settings()) if is_plugin and flat.get(name) != default}
    for unused, condition, allowed in all_rules():
        if condition in flat and not is_choice(flat[condition], allowed):
            ignored.update(set(unused) - used if condition == "algorithm" else unused)
    return {key: value for key, value in flat.items() if key not in ignored}


def definitions(summary: Summary) -> dict[str, str]:
    """Returns the definitions of the metrics, such as their vocabulary, which must match for runs to be comparable."""
    metrics = RunMetadata.from_json(summary["declared"]).metrics
    return {f"{metric.name}_is": metric.definition for metric in metrics if metric.definition}


def short_names(runs: Sequence[Path]) -> list[str]:
    """Returns the names of the directories, or their whole paths if two names are the same."""
    names = [run.resolve().name for run in runs]
    return names if len(set(names)) == len(names) else [str(run) for run in runs]


def differing_settings(settings: Sequence[dict[str, Any]]) -> list[str]:
    """Returns, in order, the names of the settings that differ between the runs that have them."""
    keys = dict.fromkeys(key for one in settings for key in one)
    return [key for key in keys if len({show(one[key]) for one in settings if key in one}) > 1]


def print_table(
    names: Sequence[str],
    settings: Sequence[dict[str, Any]],
    differing: Sequence[str],
    summaries: Sequence[Summary],
) -> None:
    """Prints one column per run, followed by the settings that the runs have in common."""
    results = [declared_results(summary) for summary in summaries]
    headings = list(dict.fromkeys(heading for one in results for heading in one))
    columns = [["run", *(key.replace("_", "-") for key in differing), *headings]]
    for name, one, result in zip(names, settings, results, strict=True):
        columns.append(
            [name, *(show(one.get(key)) for key in differing), *(result.get(key, "-") for key in headings)]
        )
    print(text_table(list(zip(*columns, strict=True))))
    if len(settings) > 1:
        every = {key: value for one in settings for key, value in one.items() if key not in differing}
        in_all = {key: value for key, value in every.items() if all(key in one for one in settings)}
        in_some = {key: value for key, value in every.items() if key not in in_all}
        for heading, values in (
            ("settings in common", in_all),
            ("settings that only some of these runs have", in_some),
        ):
            if values:
                words = ", ".join(f"{key.replace('_', '-')} {show(value)}" for key, value in values.items())
                width = shutil.get_terminal_size().columns
                print("\n" + textwrap.fill(f"{heading}: {words}", width, break_on_hyphens=False))


def declared_results(summary: Summary) -> dict[str, str]:
    """Returns the results by heading: those of every run, and those that the workload and the algorithm declare."""
    run_metadata = RunMetadata.from_json(summary["declared"])
    if (num_bytes := summary.get("bytes_sent_per_worker")) is not None:
        summary = summary | {"megabytes_sent": num_bytes / 1e6}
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
