"""The summary of a run, `summary.json`: the few numbers by which runs are compared.

Owns how they are computed from the records of `metrics.py`, the file, and its table for a terminal. Does not
draw (`curves.py`) or compare (`scripts/compare`).
"""

from __future__ import annotations

import json
import sys
from array import array
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, TextIO

import numpy as np

from pushreduce._compat.formats.old_keys import summary_with_old_keys
from pushreduce._compat.formats.results import FORMAT_1_DECLARED, migrate_records, migrate_summary
from pushreduce._compat.formats.version import with_format
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.training.reporting.metrics import Record
from pushreduce.training.reporting.run_metadata import RunMetadata

PHASES = ("loading", "compute", "local_update", "communication", "blocked")
"""The parts of an iteration that the record has. What remains is the loop's own: recording."""

MAX_WARM_UP_STEPS = 20
# A short run must keep enough steps to take a median of.
_WARM_UP_SHARE = 0.1

Summary = dict[str, Any]


def summarise(
    records: Iterable[Record], other_ranks: Sequence[Iterable[Record]] = (), **facts: Any
) -> Summary:
    """Computes the summary of a run.

    Times are of single iterations, pooled over the ranks given, from the end of one step to the end of the
    next. The first `warm_up_steps` of each rank (a tenth of its steps, at most MAX_WARM_UP_STEPS) are left
    out, and so are iterations with an evaluation inside. Medians do not add up, and waiting only now and then
    has a median of nought; so there are means too, whose parts do.

    Args:
        records: of rank 0.
        other_ranks: records of other ranks, where this process can read them.
        facts: further entries (algorithm, num_ranks, num_workers, dataset, model, seed, commit ...);
            they take the place of computed ones of the same name.

    Returns:
        The facts, and samples, epochs, wall_seconds, num_checkpoints, checkpoint_seconds (training's pauses for
        them, no part of wall_seconds), steps_per_rank (of the ranks given); of the last evaluation
        validation_loss, consensus_distance, also `_updates` (in updates of the mean model), the workload's metrics by
        name (and the first as `headline`, with its name and direction), and what the algorithm shows, of distributions
        `<name>_mean`; samples_per_second (of all ranks together), also `_first_epoch`, when files come from the disk,
        and `_later`; loading_percent, the share of time spent waiting for data; for iteration and each of PHASES
        `<name>_ms_median` and `<name>_ms_mean`; and `run_metadata`. None: too short a run.
    """
    ranks = [_Rank(records), *(_Rank(other) for other in other_ranks)]
    first = ranks[0]
    summary: Summary = {
        "samples": first.last.get("samples", 0),
        "epochs": first.last.get("epoch", 0.0),
        "wall_seconds": first.last.get("wall_seconds", 0.0),
        "num_checkpoints": first.num_checkpoints,
        "checkpoint_seconds": first.checkpoint_seconds,
        "steps_per_rank": [rank.num_steps for rank in ranks],
        **_of_last_evaluation(first),
        "samples_per_second": first.samples_per_second(),
        "samples_per_second_first_epoch": first.samples_per_second(0, 1),
        "samples_per_second_later": first.samples_per_second(1),
        "warm_up_steps": first.num_warm_up_steps,
    }
    for column, name in enumerate(("iteration", *PHASES)):
        seconds = np.concatenate([rank.seconds[:, column] for rank in ranks])
        summary[f"{name}_ms_median"] = 1000 * float(np.median(seconds)) if seconds.size else None
        summary[f"{name}_ms_mean"] = 1000 * float(np.mean(seconds)) if seconds.size else None
    iteration = summary["iteration_ms_mean"]
    summary["loading_percent"] = 100 * summary["loading_ms_mean"] / iteration if iteration else None
    return with_format(summary_with_old_keys({**summary, **facts}))


def _of_last_evaluation(rank: _Rank) -> Summary:
    run_metadata, evaluation = rank.run_metadata, rank.last_evaluation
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
        **shown,
        "declared": run_metadata.to_json(),
    }


class _Rank:
    """What a summary needs of one rank's records."""

    def __init__(self, records: Iterable[Record]) -> None:
        records = migrate_records(records, "the record")
        self.run_metadata = RunMetadata.from_json(
            next(records, FORMAT_1_DECLARED)
        )  # An empty record has no header.
        self.last: Record = {}
        self.last_evaluation: Record = {}
        self.num_steps = self.num_checkpoints = 0
        self.checkpoint_seconds = 0.0
        # A row an iteration: index of its step, epoch, samples, seconds in all, seconds of each of PHASES. An array,
        # since there may be millions.
        rows = array("d")
        for record in records:
            if record["kind"] == "checkpoint":
                self.num_checkpoints += 1
                self.checkpoint_seconds += record["pause_seconds"]
                continue
            if record["kind"] == "evaluation":
                self.last_evaluation = record
            elif record["kind"] == "step":
                if self.last.get("kind") == "step":
                    seconds = record["wall_seconds"] - self.last["wall_seconds"]
                    num_samples = record["samples"] - self.last["samples"]
                    rows.extend((self.num_steps, record["epoch"], num_samples, seconds))
                    rows.extend(record[f"{phase}_seconds"] for phase in PHASES)
                self.num_steps += 1
            self.last = record
        self.num_warm_up_steps = min(MAX_WARM_UP_STEPS, int(_WARM_UP_SHARE * self.num_steps))
        iterations: np.ndarray = (
            np.frombuffer(rows).reshape(-1, 4 + len(PHASES)) if rows else np.empty((0, 4 + len(PHASES)))
        )
        iterations = iterations[iterations[:, 0] >= self.num_warm_up_steps]
        self._epochs, self._num_samples = iterations[:, 1], iterations[:, 2]
        self.seconds = iterations[:, 3:]

    def samples_per_second(self, start: float = 0.0, end: float = np.inf) -> float | None:
        """In iterations that began in these epochs; None: there are none."""
        chosen = (start <= self._epochs) & (self._epochs < end)
        seconds = float(self.seconds[chosen, 0].sum())
        return float(self._num_samples[chosen].sum()) / seconds if seconds > 0 else None


def write_summary(path: Path, summary: Summary) -> None:
    """Writes `summary.json`, complete or not at all."""
    write_atomically(path, (json.dumps(summary, indent=2, allow_nan=False) + "\n").encode())


def read_summary(run_dir: Path) -> Summary:
    """The summary of a finished run, migrated if an earlier release wrote it.

    Raises:
        ValueError: there is none (the run has not finished), or it is damaged, or a newer release wrote it.
    """
    path = run_dir / "summary.json"
    if not path.is_file():
        raise ValueError(
            f"{run_dir} has no summary.json: the run has not finished; resume it first (--resume)"
        )
    try:
        summary: Summary = json.loads(path.read_text(encoding="utf-8"))
    except ValueError as error:
        raise ValueError(f"{path} is not JSON ({error})") from error
    if isinstance(summary, dict):
        summary = migrate_summary(summary, path)
    if not isinstance(summary, dict) or not isinstance(summary.get("declared"), dict):
        raise ValueError(f"{path} is not the summary of a run: leave that run out")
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
    ("payload_model_sizes", "sent at a time", "{:.3g} x the model"),
    ("memory_model_sizes", "extra memory", "{:g} x the model"),
    ("validation_loss", "validation loss", "{:.4f}"),
    ("consensus_distance_updates", "workers apart", "{:.3g} updates"),
    ("epochs", "epochs", "{:.2f}"),
    ("wall_seconds", "wall clock", "{:.1f} s"),
    ("checkpoint_seconds", "pauses for checkpoints", "{:.2f} s"),
    ("simulation_seconds", "simulating it took", "{:.1f} s"),
)


def print_summary(summary: Summary, stream: TextIO | None = None) -> None:
    """Prints the summary as a table (default: on standard output)."""
    stream = stream or sys.stdout
    run_metadata = RunMetadata.from_json(summary["declared"])
    rows = [(label, _format(form, summary.get(key))) for key, label, form in _ROWS if key in summary]
    after = next(index for index, (label, _) in enumerate(rows) if label == "validation loss")
    measured = "consensus model" if summary.get("ema_decay") is None else "moving average"
    rows[after:after] = [
        (f"{metric.title} of the {measured}", metric.show(summary[metric.name]))
        for metric in run_metadata.metrics
    ]
    form = f"{{:,.0f}} {run_metadata.sample_noun}/s"
    rows.append(("throughput", _format(form, summary.get("samples_per_second"))))
    by_epoch = [summary.get(f"samples_per_second_{when}") for when in ("first_epoch", "later")]
    if None not in by_epoch:
        rows.append(
            ("  first epoch, later", " {}, {}".format(*(_format(form, value) for value in by_epoch)).strip())
        )
    rows.append(("waiting for data", _format("{:.1f} %", summary.get("loading_percent"))))
    rows += [(label, _format("{:.4g}", value)) for label, value in shown_rows(summary, run_metadata)]
    if summary.get("time") == "virtual":
        rows = [(f"{label} (virtual)" if label == "wall clock" else label, cell) for label, cell in rows]
    width = max(len(label) for label, _ in rows)
    lines = ["", *(f"  {label:<{width}}  {value}" for label, value in rows)]
    lines += ["", f"  {'one iteration, ms':<{width}}  {'median':>9} {'mean':>9}"]
    for name in ("iteration", *PHASES):
        label = "total" if name == "iteration" else "  " + name.replace("_", " ")
        middle, mean = (_format("{:.2f}", summary.get(f"{name}_ms_{which}")) for which in ("median", "mean"))
        lines.append(f"  {label:<{width}}  {middle:>9} {mean:>9}")
    lines += [f"  (without the first {summary['warm_up_steps']} steps and the evaluations)", "", ""]
    stream.write("\n".join(lines))  # at once: horovodrun puts the rank before every piece that it gets
    stream.flush()


def shown_rows(summary: Summary, run_metadata: RunMetadata) -> list[tuple[str, float | None]]:
    """Title and value of what the algorithm shows; of a distribution the mean, and nothing of what never was."""
    rows = []
    for quantity in run_metadata.shows:
        is_mean = quantity.kind == "distribution"
        value = summary.get(f"{quantity.name}_mean" if is_mean else quantity.name)
        if value or (is_mean and value is not None):
            rows.append((f"{quantity.title}{', mean' if is_mean else ''}", value))
    return rows


def _format(form: str, value: Any) -> str:
    return "-" if value is None else form.format(value)
