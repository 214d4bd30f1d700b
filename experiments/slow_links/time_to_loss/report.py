"""Writes the tables and the figure of the comparison from the stored runs and trials."""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure

from experiments.harness import timing
from experiments.harness.table_files import markdown_table, read_rows, write_table
from experiments.slow_links.time_to_loss import plan
from experiments.slow_links.time_to_loss.tune import setting_of, title_of, write_trials
from pushreduce.research.training.reporting.curves import COLOURS, STYLE

RUNS, CURVES = "runs.csv", "curves.csv"
FILES = (RUNS, CURVES, "details.md", "times.md", "figure.png")
Row = dict[str, Any]


def _column(rows: list[Row], name: str, unit: float = 1.0) -> list[float]:
    return [float(row[name]) / unit for row in rows]


def _cells(runs: list[Row], alone: dict[str, float]) -> list[str]:
    """Returns a system's time and speed-up. `alone` holds the time of one machine for each seed."""
    if num_missed := sum(not loss <= plan.TARGET_LOSS for loss in _column(runs, "loss")):
        return [f"missed in {num_missed} of {len(runs)} runs", ""]
    ratios = [alone[row["seed"]] / float(row["seconds"]) for row in runs if row["seed"] in alone]
    seconds = timing.median_and_range(_column(runs, "seconds"), 0)
    return [seconds, timing.median_and_range(ratios, 2) if ratios else ""]


def tables_of(runs: list[Row]) -> tuple[str, str]:
    """Returns the table of times, and that of the further measurements."""
    by_system = [own for name in plan.TITLES if (own := [row for row in runs if row["system"] == name])]
    reached = (row for row in runs if float(row["loss"]) <= plan.TARGET_LOSS)
    alone = {row["seed"]: float(row["seconds"]) for row in reached if row["system"] == plan.ALONE}
    times = [[title_of(setting_of(own[0])), *_cells(own, alone)] for own in by_system]
    details = [
        [
            plan.TITLES[own[0]["system"]],
            len(own),
            f"{float(own[0]['rate']):g}",
            timing.median_and_range(_column(own, "batches"), 0),
            timing.median_and_range(_column(own, "saved_loss"), 3),
            f"{statistics.median(_column(own, 'link_bytes', 1e6)):.0f}",
            timing.median_and_range(_column(own, "evaluation_seconds", 1e-3), 0),
        ]
        for own in by_system
    ]
    headings = ["System", "Runs", "Learning rate", "Batches per host", "Loss of the saved model"]
    return (
        markdown_table(["System", "From start to exit, s", "Speed-up over one machine"], times),
        markdown_table([*headings, "Sent by a host, MB", "Evaluating a batch, ms"], details),
    )


def _draw(runs: list[Row], points: list[Row], png: Path) -> None:
    colours = dict(zip(plan.TITLES, ["black", *COLOURS], strict=False))
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(7.5, 4))
        axis, lines = figure.subplots(), {}
        for run in sorted(runs, key=lambda run: list(plan.TITLES).index(run["system"])):
            own = [each for each in points if (each["system"], each["seed"]) == (run["system"], run["seed"])]
            colour, title = colours[run["system"]], title_of(setting_of(run)).replace("`", "")
            (lines[title],) = axis.plot(
                _column(own, "seconds"), _column(own, "loss"), color=colour, linewidth=1
            )
            axis.plot(float(run["seconds"]), float(run["loss"]), "o", color=colour, markersize=4)
        axis.axhline(plan.TARGET_LOSS, color="black", linewidth=0.8, linestyle=":")
        axis.set(xlabel="seconds since the command (a dot marks the exit)", ylabel="validation loss")
        axis.set(xlim=(0, None), ylim=(plan.TARGET_LOSS - 0.15, plan.TARGET_LOSS + 1.6))
        axis.legend(lines.values(), lines)
        figure.savefig(png)


def write_report(folder: Path) -> None:
    """Writes times.md, details.md, trials.md and figure.png."""
    runs = read_rows(folder / RUNS)
    times, details = tables_of(runs)
    write_table(folder / "times.md", times)
    write_table(folder / "details.md", details)
    write_trials(folder)
    _draw(runs, read_rows(folder / CURVES), folder / "figure.png")
