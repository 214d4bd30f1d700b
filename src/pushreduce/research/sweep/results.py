"""Collects one row for each run of a sweep, and writes the rows as CSV."""

from __future__ import annotations

import csv
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from pushreduce.research.sweep.plan import Plan, Run, values_of
from pushreduce.research.sweep.used_settings import used_by
from pushreduce.research.training import divergence
from pushreduce.research.training.reporting.comparison import read_settings, show
from pushreduce.research.training.reporting.metrics import Record, RunMetadata, read_records
from pushreduce.research.training.reporting.summary import mean_distances, read_summary
from pushreduce.workloads.workload_spec import Metric

Row = Mapping[str, Any]
Records = Mapping[Run, Sequence[Record]]
FINISHED, DIVERGED, UNFINISHED = "finished", "diverged", "unfinished"
_FROM_SUMMARY = (
    "validation_loss",
    "has_learnt",
    "consensus_training_loss",
    "training_loss",
    "training_error_percent",
    "consensus_distance_mean",
    "consensus_distance_updates_mean",
    "bytes_sent_per_worker",
    "wall_seconds",
    "iteration_ms_mean",
    "compute_ms_mean",
    "blocked_ms_mean",
    "samples_per_second",
    "num_workers",
    "commit",
)
_OF_ARRIVAL = ("seconds_to_target", "epochs_to_target", "seconds_before_target")
"""The columns for the fields of `Arrival`."""


class Arrival(NamedTuple):
    """The first evaluation at which a run has reached a target."""

    seconds: float
    epoch: float
    seconds_before: float
    """The time of the evaluation before it, or 0. The run has crossed the target between the two."""


def status_of(run: Run) -> str:
    """Returns FINISHED, DIVERGED or UNFINISHED."""
    if (run.path / "summary.json").exists():
        # Finite weights can still be so large that the loss overflows.
        return DIVERGED if read_summary(run.path).get("validation_loss") is None else FINISHED
    return DIVERGED if divergence.marker_of(run.path).exists() else UNFINISHED


def records_of(plan: Plan) -> Records:
    """Returns each finished run's records that describe the whole job: the evaluations and the pooled steps."""
    return {
        run: [
            record
            for record in read_records(run.path / "metrics.rank0.jsonl")
            if record["kind"] in ("evaluation", "pooled")
        ]
        for run in plan.runs
        if status_of(run) == FINISHED
    }


def metrics_of(plan: Plan) -> list[Metric]:
    """Returns the metrics that any finished run has."""
    finished = (run for run in plan.runs if status_of(run) == FINISHED)
    declared = (RunMetadata.from_json(read_summary(run.path)["declared"]) for run in finished)
    return list({metric.name: metric for metadata in declared for metric in metadata.metrics}.values())


def rows_of(plan: Plan, records: Records) -> list[Row]:
    """Returns each run's name, status, options, used settings and results.

    Every option that any run gives has a column. A run that does not give it shows the value that it has used, unless
    the option has no effect on it.
    """
    names = dict.fromkeys(["algorithm", *(name for run in plan.runs for name in values_of(run.options))])
    rows: list[Row] = []
    for run in plan.runs:
        status = status_of(run)
        if status == FINISHED and run not in records:  # Another sweep has finished it just now.
            status = UNFINISHED
        first = {"group": run.group, "variant": run.variant, "seed": run.seed, "status": status}
        first |= {"num_ranks": run.num_ranks}
        if run.cluster is not None:
            first |= {"ranks_per_host": run.ranks_per_host, "cluster": run.cluster.name}
        if run.straggler_slowness is not None:
            first["straggler_slowness"] = run.straggler_slowness
        results = _results(run, plan, records[run]) if run in records else {}
        used = read_settings(run.path) if (run.path / "settings.yaml").exists() else {}
        given = values_of(run.options)
        options = {}
        for name in names:
            value = given.get(name, used.get(name))
            words = value if isinstance(value, list) else [] if value is None else [value]
            # A plug-in may call its option anything.
            column = f"option_{name}" if name in (*first, *_FROM_SUMMARY) else name
            options[column] = " ".join(map(show, words)).removeprefix(f"{plan.working_directory}/")
        rows.append(first | options | used_by(run) | results)
    return rows


def _results(run: Run, plan: Plan, records: Sequence[Record]) -> dict[str, Any]:
    # The summaries of earlier releases have averaged over other evaluations.
    distances = mean_distances([record for record in records if record["kind"] == "evaluation"])
    summary = read_summary(run.path) | distances
    metadata = RunMetadata.from_json(summary["declared"])
    results = {metric.name: summary.get(metric.name) for metric in metadata.metrics}
    if plan.target is not None:
        arrival = arrival_at(plan.target, plan.headline_among(metadata.metrics), records)
        results |= dict(zip(_OF_ARRIVAL, arrival or (None, None, None), strict=True))
    results |= {name: summary[name] for name in _FROM_SUMMARY if summary.get(name) is not None}
    return results | {"was_resumed": _was_resumed(run, summary)}


def arrival_at(target: float, metric: Metric, records: Sequence[Record]) -> Arrival | None:
    """Returns when the run with these records has first been as good as the target, or None if it never has."""
    seconds_before = 0.0
    for record in records:
        if record["kind"] != "evaluation":
            continue
        value = record.get(metric.name)
        if value is not None and (value >= target if metric.higher_is_better else value <= target):
            return Arrival(record["wall_seconds"], record["epoch"], seconds_before)
        seconds_before = record["wall_seconds"]
    return None


def _was_resumed(run: Run, summary: Mapping[str, Any]) -> bool:
    """Returns whether the run has been stopped on its way."""
    if "was_resumed" in summary:
        return bool(summary["was_resumed"])
    # Releases up to 0.8.0 recorded that only in the log.
    log = run.path / "log.txt"
    return log.exists() and b" resumed at epoch " in log.read_bytes()


def write_csv(path: Path, rows: Sequence[Row]) -> None:
    """Writes a column for every key that any row has."""
    columns = dict.fromkeys(name for row in rows for name in row)
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(columns), lineterminator="\n")
        writer.writeheader()
        writer.writerows({name: _without_formula(value) for name, value in row.items()} for row in rows)


def _without_formula(value: Any) -> Any:
    """Adds an apostrophe to text that a spreadsheet would compute."""
    is_formula = isinstance(value, str) and re.match(r"[=@]|[-+](?![\d.e+-]*$)", value)
    return f"'{value}" if is_formula else value
