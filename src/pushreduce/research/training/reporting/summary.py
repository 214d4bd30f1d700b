"""Computes, saves and prints a run's summary (`summary.json`), the few numbers by which runs are compared.

The numbers come from the records of `metrics.py`. `pushreduce compare` compares the summaries of several runs.
"""

from __future__ import annotations

import json
import sys
from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate
from pathlib import Path
from statistics import fmean
from typing import Any, TextIO

import numpy as np

from pushreduce.algorithms.worker.join_facts import Split
from pushreduce.communication.runtime.accounting import TITLE_WIDTH, Costs
from pushreduce.research.training.divergence import marker_of
from pushreduce.research.training.reporting.metrics import Record, RunMetadata
from pushreduce.research.training.reporting.migrations import FORMAT_1_DECLARED, migrate_summary
from pushreduce.research.training.reporting.pooling import PHASES, merged, pooled_records
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.format_version import with_format

MAX_WARM_UP_STEPS = 20
# A short run must keep enough steps for a median.
_WARM_UP_SHARE = 0.1
_MIN_GAIN, _MIN_GAIN_IF_PRETRAINED = 0.05, 0.001
"""The share of its first loss that a model must shed. A new one loses a few percent by merely guessing evenly."""

Summary = dict[str, Any]


def summarise(
    records: Iterable[Record], other_ranks: Sequence[Iterable[Record]] = (), **facts: Any
) -> Summary:
    """Computes the summary of a run.

    An iteration lasts from the end of one step to the end of the next. The means and the throughput are those of all
    ranks, and include the drains as blocked time. The medians come from the steps of the given ranks, and an occasional
    wait has a median of zero. Both leave out the first `warm_up_steps` of each rank, which are a tenth of its steps and
    at most `MAX_WARM_UP_STEPS`.

    Args:
        records: The records of rank 0, as `read_records` yields them.
        other_ranks: The records of any other ranks that this process can read.
        facts: Further entries, such as algorithm, num_ranks, num_workers, dataset, model, seed and commit. They
            override computed entries of the same name.

    Returns:
        The `facts` and the entries below. A value is None if the run was too short to measure it.

        - `samples`, `epochs`, `wall_seconds`, and `steps_per_rank` for the given ranks.
        - `num_checkpoints` and `checkpoint_seconds`, the total pause for them, which `wall_seconds` excludes.
        - From the last evaluation: `validation_loss`, `consensus_distance`, `consensus_distance_updates` (the distance
          divided by the norm of one mean update), the workload's metrics, and the algorithm's quantities (`<name>_mean`
          for a distribution). `headline` has the name, value and direction of the first metric.
        - `consensus_distance_mean` and `consensus_distance_updates_mean`, which `mean_distances` defines.
        - `consensus_training_loss`, the loss of the last evaluation's model on some of the training samples.
        - `training_loss`, the workers' mean loss in the last epoch, and `bytes_sent_per_worker` in the whole run.
        - `first_training_loss`, the ranks' mean loss in the run's first step, and `has_learnt`, which says whether
          `validation_loss` is clearly lower. The fact `validation_loss_before` takes the place of the first loss.
        - `samples_per_second` of all ranks together. `samples_per_second_first_epoch` covers the epoch in which files
          come from the disk, and `samples_per_second_later` covers the other epochs.
        - `loading_percent`, the share of time spent waiting for data.
        - `<name>_ms_median` and `<name>_ms_mean` for "iteration" and for each of `PHASES`.
        - `declared`, the run's `RunMetadata`.
    """
    records = list(records)
    ranks = [_RankTimings(records), *(_RankTimings(other) for other in other_ranks)]
    first = ranks[0]
    windows = pooled_records(records)
    num_warm_up_steps = _num_warm_up_steps(round(sum(window["num_steps"] for window in windows)))
    timed = _after(num_warm_up_steps, windows)
    summary: Summary = {
        "samples": first.last.get("samples", 0),
        "epochs": first.last.get("epoch", 0.0),
        "wall_seconds": first.last.get("wall_seconds", 0.0),
        "num_checkpoints": first.num_checkpoints,
        "checkpoint_seconds": first.checkpoint_seconds,
        "steps_per_rank": [rank.num_steps for rank in ranks],
        **_evaluation_entries(first),
        **_whole_run_entries(windows),
        "samples_per_second": _throughput(timed),
        "samples_per_second_first_epoch": _throughput([window for window in timed if window["epoch"] <= 1]),
        "samples_per_second_later": _throughput([window for window in timed if window["epoch"] > 1]),
        "warm_up_steps": num_warm_up_steps,
    }
    total = merged(timed) if timed else {"num_steps": 0}
    for column, name in enumerate(("iteration", *PHASES)):
        seconds = np.concatenate([rank.seconds[:, column] for rank in ranks])
        summary[f"{name}_ms_median"] = 1000 * float(np.median(seconds)) if seconds.size else None
        key = "seconds" if name == "iteration" else f"{name}_seconds"
        summary[f"{name}_ms_mean"] = 1000 * total[key] / total["num_steps"] if total["num_steps"] else None
    iteration = summary["iteration_ms_mean"]
    summary["loading_percent"] = 100 * summary["loading_ms_mean"] / iteration if iteration else None
    losses = [rank.first_loss for rank in ranks if rank.first_loss is not None]
    summary |= {"first_training_loss": sum(losses) / len(losses) if losses else None, **facts}
    summary["has_learnt"] = _has_learnt(summary) if first.evaluations else None
    return with_format(summary)


def _num_warm_up_steps(num_steps: int) -> int:
    return min(MAX_WARM_UP_STEPS, int(_WARM_UP_SHARE * num_steps))


def _after(num_steps: int, windows: Sequence[Record]) -> list[Record]:
    """Returns the pooled records that begin after a mean rank has taken so many steps."""
    steps_before = accumulate((window["num_steps"] for window in windows), initial=0)
    return [window for window, before in zip(windows, steps_before, strict=False) if before >= num_steps]


def _throughput(windows: Sequence[Record]) -> float | None:
    seconds = sum(window["seconds"] for window in windows)
    return sum(window["num_samples"] for window in windows) / seconds if seconds > 0 else None


def _whole_run_entries(windows: Sequence[Record]) -> Summary:
    if not windows:
        return {"training_loss": None, "bytes_sent_per_worker": None}
    last_epoch = [window for window in windows if window["epoch"] > windows[-1]["epoch"] - 1]
    return {
        "training_loss": merged(last_epoch)["loss"],
        "bytes_sent_per_worker": round(merged(windows)["bytes_on_wire"]),
    }


def during_training(evaluations: Sequence[Record]) -> Sequence[Record]:
    """Returns a run's evaluations without the last, unless that is the only one.

    The last follows the final drain, so its consensus distance is not that between two steps.
    """
    return evaluations[:-1] or evaluations


def mean_distances(evaluations: Sequence[Record]) -> Summary:
    """Returns the mean consensus distance `during_training`, and that mean divided by the mean length of an update.

    A mean of each evaluation's ratio would be ruled by the last ones, whose updates are tiny.
    """
    evaluations = during_training(evaluations)
    distances = [
        each["consensus_distance"] for each in evaluations if each.get("consensus_distance") is not None
    ]
    updates = [norm for each in evaluations if (norm := update_norm(each))]
    mean = fmean(distances) if distances else None
    in_updates = 0.0 if mean == 0 else None
    if mean and updates:
        in_updates = mean / fmean(updates)
    return {"consensus_distance_mean": mean, "consensus_distance_updates_mean": in_updates}


def update_norm(record: Record) -> float:
    """Returns the unit of a record's consensus distance, or 0 if it has none."""
    num_updates = record.get("consensus_distance_updates")
    return record["consensus_distance"] / num_updates if num_updates else 0.0


def _loss_at_start(summary: Summary) -> float | None:
    loss: float | None = summary.get("validation_loss_before", summary["first_training_loss"])
    return loss


def _has_learnt(summary: Summary) -> bool | None:
    """Returns None if the loss at the start is unknown, as on a host that has joined late."""
    before = _loss_at_start(summary)
    after = summary["validation_loss"]
    if before is None:
        return None
    margin = abs(before) * (_MIN_GAIN_IF_PRETRAINED if "validation_loss_before" in summary else _MIN_GAIN)
    return after is not None and bool(after < before - margin)


def _evaluation_entries(rank: _RankTimings) -> Summary:
    run_metadata = rank.run_metadata
    evaluation = rank.evaluations[-1] if rank.evaluations else {}
    metrics = {metric.name: evaluation.get(metric.name) for metric in run_metadata.metrics}
    headline = run_metadata.headline
    shown: Summary = {}
    for quantity in run_metadata.shows:
        value = evaluation.get("shown", {}).get(quantity.name)
        if quantity.kind == "distribution":
            num = sum((value or {}).values())
            mean = sum(number * times for number, times in value.items()) / num if num else None
            shown[f"{quantity.name}_mean"] = mean
        else:
            shown[quantity.name] = value
    return {
        **metrics,
        "headline": {
            "name": headline.name,
            "value": metrics[headline.name],
            "higher_is_better": headline.higher_is_better,
        },
        "validation_loss": evaluation.get("validation_loss"),
        "consensus_distance": evaluation.get("consensus_distance"),
        "consensus_distance_updates": evaluation.get("consensus_distance_updates"),
        **mean_distances(rank.evaluations),
        "consensus_training_loss": evaluation.get("consensus_training_loss"),
        "training_error_percent": evaluation.get("training_error_percent"),
        **shown,
        "declared": run_metadata.to_json(),
    }


class _RankTimings:
    """The totals and iteration times extracted from one rank's records."""

    def __init__(self, records: Iterable[Record]) -> None:
        records = iter(records)
        header = next(records, FORMAT_1_DECLARED)  # An empty file has no header.
        self.run_metadata = RunMetadata.from_json(header)
        self.last: Record = {}
        self.evaluations: list[Record] = []
        self.first_loss: float | None = None
        self.num_steps = self.num_checkpoints = 0
        self.checkpoint_seconds = 0.0
        # Each iteration adds a row with the step's index, the total seconds and the seconds of each phase. An array is
        # used because there may be millions of rows.
        rows = array("d")
        last_step: Record = {}
        for record in records:
            match record["kind"]:
                case "checkpoint":
                    self.num_checkpoints += 1
                    self.checkpoint_seconds += record["pause_seconds"]
                    last_step = {}  # The next iteration includes the drain.
                case "evaluation":
                    self.evaluations.append(record)
                    self.last = record
                case "step":
                    # A rank that is added later starts with a trained model.
                    if self.num_steps == record["samples"] == 0:
                        self.first_loss = record["loss"]
                    if last_step and not record.get("follows_gap"):
                        rows.extend((self.num_steps, record["wall_seconds"] - last_step["wall_seconds"]))
                        rows.extend(record[f"{phase}_seconds"] for phase in PHASES)
                    self.num_steps += 1
                    self.last = last_step = record
        iterations: np.ndarray = np.asarray(rows).reshape(-1, 2 + len(PHASES))
        self.seconds = iterations[iterations[:, 0] >= _num_warm_up_steps(self.num_steps), 1:]


def write_summary(path: Path, summary: Summary) -> None:
    """Writes `summary.json` atomically."""
    write_atomically(path, (json.dumps(summary, indent=2, allow_nan=False) + "\n").encode())


def read_summary(run_dir: Path) -> Summary:
    """Returns the summary of a finished run, migrating it if an earlier release wrote it.

    Raises:
        ValueError: The run has not finished, or its summary is damaged or comes from a newer release.
    """
    path = run_dir / "summary.json"
    if not path.is_file() and marker_of(run_dir).exists():
        raise ValueError(
            f"{run_dir} has diverged, so it has no results: leave it out, or start it anew with a lower rate"
        )
    if not path.is_file():
        raise ValueError(
            f"{run_dir} has no summary.json because the run has not finished: complete it with --resume"
        )
    try:
        summary: Summary = json.loads(path.read_bytes())
    except ValueError as error:
        raise ValueError(f"{path} is not JSON ({error})") from error
    if isinstance(summary, dict):
        summary = migrate_summary(summary, path)
    if not isinstance(summary, dict) or not isinstance(summary.get("declared"), dict):
        raise ValueError(f"{path} is not the summary of a run: omit that run")
    try:
        RunMetadata.from_json(summary["declared"])
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return summary


_ROWS = (
    ("algorithm", "algorithm", "{}"),
    ("dataset", "data set", "{}"),
    ("model", "model", "{}"),
    ("num_ranks", "ranks", "{}"),
    ("num_workers", "workers", "{}"),
    ("dropped_samples", "this host's samples that were dropped", "{:,}"),
    ("missing_samples", "samples that it skipped", "{:,}"),
    ("payload_model_sizes", "sent per exchange", "{:.3g} x the model size"),
    ("memory_model_sizes", "extra memory", "{:g} x the model size"),
    ("validation_loss", "validation loss", "{:.4f}"),
    ("validation_loss_before", "  before training", "{:.4f}"),
    ("training_error_percent", "training error", "{:.2f} %"),
    ("consensus_training_loss", "training loss of the final model", "{:.4f}"),
    ("training_loss", "training loss of the last epoch", "{:.4f}"),
    ("first_training_loss", "training loss of the first step", "{:.4f}"),
    ("consensus_distance_updates_mean", "consensus distance", "{:.3g} updates"),
    ("epochs", "epochs", "{:.2f}"),
    ("wall_seconds", "training time", "{:.1f} s"),
    ("checkpoint_seconds", "checkpoint pauses", "{:.2f} s"),
    ("simulation_seconds", "real time to simulate", "{:.1f} s"),
)


_OF_SEVERAL_WORKERS = {
    "num_workers",
    "payload_model_sizes",
    "memory_model_sizes",
    "consensus_distance_updates_mean",
}
_OF_ONE_RANK = {"algorithm", "num_ranks", "checkpoint_seconds"}
"""A run on one rank leaves out these too."""


def print_summary(summary: Summary, stream: TextIO | None = None) -> None:
    """Prints the part of the summary that applies to the run, to `stream` or else to standard output."""
    stream = stream or sys.stdout
    run_metadata = RunMetadata.from_json(summary["declared"])
    has_others = summary.get("num_workers") != 1
    is_alone = not has_others and summary.get("num_ranks") == 1
    rows = _results(summary, run_metadata, has_others=has_others, is_alone=is_alone)
    width = max(TITLE_WIDTH, *(len(label) for label, _ in rows))
    lines = ["", *(f"  {label:<{width}}  {value}" for label, value in rows)]
    lines += [] if is_alone else _costs(summary, width)
    if any(label == "consensus distance" for label, _ in rows):
        lines.append(
            "  The consensus distance is that of the workers from the consensus model during the run, in its steps."
        )
    # Write the table in one call, because horovodrun prefixes every piece of output with the rank.
    stream.write("\n".join([*lines, *_verdict(summary), *_split(summary), "", ""]))
    stream.flush()


def _results(
    summary: Summary, run_metadata: RunMetadata, *, has_others: bool, is_alone: bool
) -> list[tuple[str, str]]:
    left_out = {*(() if has_others else _OF_SEVERAL_WORKERS), *(_OF_ONE_RANK if is_alone else ())}
    values = {key: value for key, value in summary.items() if value is not None and key not in left_out}
    if "validation_loss_before" in summary:
        values.pop("first_training_loss", None)
    rows = [
        (label, _format(form, values.get(key)))
        for key, label, form in _ROWS
        if key in values or key == "validation_loss"
    ]
    after = next(index for index, (label, _) in enumerate(rows) if label == "validation loss")
    if summary.get("ema_decay") is None:
        measured = " of the consensus model" if has_others else ""
    else:
        measured = " of the moving average"
    rows[after:after] = [
        (metric.title + measured, metric.show(summary[metric.name])) for metric in run_metadata.metrics
    ]
    if has_others and values.get("bytes_sent_per_worker"):
        rows.append(("sent by a worker", f"{values['bytes_sent_per_worker'] / 1e6:,.1f} MB"))
    form = f"{{}} {run_metadata.sample_noun}/s"
    if speed := summary.get("samples_per_second"):
        rows.append(("throughput", form.format(_speed(speed))))
    by_epoch = [summary.get(f"samples_per_second_{when}") for when in ("first_epoch", "later")]
    if all(by_epoch) and not is_alone:
        rows.append(
            ("  first epoch, later epochs", ", ".join(form.format(_speed(speed or 0)) for speed in by_epoch))
        )
    if "speed_up_in_training" in summary:
        rows.append(("  over the fastest host alone", f"{summary['speed_up_in_training']:.2f} x (estimated)"))
        rows.append(("  the same, counting all but start-up", f"{summary['speed_up_after_start_up']:.2f} x"))
    if "loading_percent" in values:
        rows.append(("waiting for data", f"{values['loading_percent']:.1f} %"))
    if has_others:
        rows += [(label, _format("{:.4g}", value)) for label, value in shown_rows(summary, run_metadata)]
    if summary.get("time") == "virtual":
        rows = [(f"{label} (virtual)" if label == "training time" else label, cell) for label, cell in rows]
    return rows


def _speed(per_second: float) -> str:
    return f"{per_second:,.0f}" if per_second >= 10 else f"{per_second:.2g}"


def _costs(summary: Summary, width: int) -> list[str]:
    lines = []
    if "whole_job" in summary:
        lines += ["", *(f"  {line}" for line in Costs.from_json(summary["whole_job"]).lines(width))]
        if "speed_up_in_training" in summary:
            lines.append("  These are the time and the traffic of rank 0's host.")
    if summary.get("iteration_ms_mean") is None:
        return lines
    lines += ["", f"  {'time per iteration, ms':<{width}}  {'median':>9} {'mean':>9}"]
    for name in ("iteration", *PHASES):
        label = "total" if name == "iteration" else "  " + name.replace("_", " ")
        median, mean = (_format("{:.2f}", summary.get(f"{name}_ms_{which}")) for which in ("median", "mean"))
        lines.append(f"  {label:<{width}}  {median:>9} {mean:>9}")
    num_warm_up = summary["warm_up_steps"]
    warm_up = {0: "", 1: " and the first step"}.get(num_warm_up, f" and the first {num_warm_up} steps")
    return [
        *lines,
        f"  These times exclude evaluations{warm_up}.",
        '  "blocked" is the time spent waiting for other workers, also before a checkpoint and at the end.',
    ]


def _verdict(summary: Summary) -> list[str]:
    if summary.get("has_learnt") is not False:
        return []
    after = "not finite" if summary["validation_loss"] is None else f"{summary['validation_loss']:.4f}"
    return [
        "",
        f"warning: the model has learnt little or nothing, as its loss was {_loss_at_start(summary):.4f} at the start "
        f"and is {after} now: try more steps, a warm-up or another learning rate",
    ]


def _split(summary: Summary) -> list[str]:
    return ["", f"warning: {Split(**split)}"] if (split := summary.get("split")) else []


def shown_rows(summary: Summary, run_metadata: RunMetadata) -> list[tuple[str, float | None]]:
    """Returns the title and value of each of the algorithm's quantities.

    A distribution is represented by its mean. Empty distributions and other quantities that are zero are omitted.
    """
    rows = []
    for quantity in run_metadata.shows:
        is_mean = quantity.kind == "distribution"
        value = summary.get(f"{quantity.name}_mean" if is_mean else quantity.name)
        if value or (is_mean and value is not None):
            rows.append((f"{quantity.title}{', mean' if is_mean else ''}", value))
    return rows


def _format(form: str, value: Any) -> str:
    return "-" if value is None else form.format(value)
