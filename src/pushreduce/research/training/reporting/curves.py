"""Plots the loss and the headline metric of one or more runs against epochs and wall-clock time.

`pushreduce compare` chooses and labels the runs of a comparison, and `summary.py` computes their iteration times.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import batched
from pathlib import Path
from statistics import fmean
from typing import Any

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt
import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import LogFormatter, MaxNLocator, StrMethodFormatter

from pushreduce.research.training.reporting.metrics import RunMetadata, read_metadata, read_records
from pushreduce.research.training.reporting.pooling import PHASES, merged, pooled_records
from pushreduce.research.training.reporting.summary import Summary

# Colour-blind readers can distinguish the colours of Okabe and Ito's palette.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#999999")
_PHASE_COLOURS = {
    "loading": "#CC79A7",
    "compute": "#009E73",
    "local_update": "#56B4E9",
    "communication": "#E69F00",
    "blocked": "#D55E00",
    "other": "#BBBBBB",
}
STYLE: dict[Any, Any] = {
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.alpha": 0.3,
    "grid.linewidth": 0.6,
    "lines.linewidth": 1.5,
    "legend.frameon": False,
    "savefig.dpi": 200,
    "figure.constrained_layout.use": True,
}
_MAX_LOSS_POINTS = 150
_MIN_STEPS_PER_POINT = 8


@dataclass
class _Curves:
    """The plotted data of one run. The `_at` arrays have one row of epochs and one of wall-clock seconds."""

    loss_at: np.ndarray  # [2, points]
    loss: np.ndarray  # [points]: the mean of all workers' steps
    evaluated_at: np.ndarray  # [2, evaluations]
    validation_loss: np.ndarray  # [evaluations]
    headline: np.ndarray  # [evaluations]
    headline_by_rank: np.ndarray  # [2, evaluations]: lowest and highest
    run_metadata: RunMetadata


def draw_curves(run_dirs: Sequence[Path], png: Path) -> None:
    """Plots the loss and the headline metric against epochs and wall-clock time.

    Args:
        run_dirs: The runs, which are labelled with their names and need not have finished.
        png: The file to write.

    Raises:
        ValueError: A metrics file is damaged, or the runs have different headline metrics.
        FileNotFoundError: A run directory has no metrics file.
    """
    with matplotlib.rc_context(STYLE):
        figure, axes = plt.subplots(2, 2, figsize=(9, 6), sharex="col", sharey="row")
        _draw_runs(axes, run_dirs, [run.name for run in run_dirs])
        figure.savefig(png)
        plt.close(figure)


def draw_comparison(
    run_dirs: Sequence[Path], summaries: Sequence[Summary], labels: Sequence[str], png: Path
) -> None:
    """Draws the plots of `draw_curves` and, below them, one bar per run with the phases of its mean iteration."""
    with matplotlib.rc_context(STYLE):
        height = 0.9 + 0.32 * len(run_dirs)
        figure = plt.figure(figsize=(9, 6.2 + height))
        grid = figure.add_gridspec(2, 1, height_ratios=(6.2, height))
        above = figure.add_subfigure(grid[0])
        below = figure.add_subfigure(grid[1])
        _draw_runs(above.subplots(2, 2, sharex="col", sharey="row"), run_dirs, labels)
        _draw_iterations(below.subplots(), summaries, labels)
        figure.savefig(png)
        plt.close(figure)


class _PlainLogFormatter(LogFormatter):
    """Labels the same ticks as its base class, but as 0.6 instead of 6e-01."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        return f"{x:g}" if super().__call__(x, pos) else ""


def use_logarithmic_scale(axis: Axes) -> None:
    """Makes the y-axis logarithmic, with tick labels even if its range contains no power of ten."""
    axis.set_yscale("log")
    axis.yaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axis.yaxis.set_minor_formatter(_PlainLogFormatter(minor_thresholds=(1.5, 0.5)))


def _draw_runs(axes: np.ndarray, run_dirs: Sequence[Path], labels: Sequence[str]) -> None:
    is_single_run = len(run_dirs) == 1
    all_curves = [_read_curves(run_dir) for run_dir in run_dirs]
    headline = all_curves[0].run_metadata.headline
    for run_dir, curves in zip(run_dirs, all_curves, strict=True):
        if curves.run_metadata.headline != headline:
            raise ValueError(
                f"{run_dir} reports {curves.run_metadata.headline.label} but {run_dirs[0]} reports {headline.label}: "
                "compare only runs with the same metric"
            )
    longest = max((curves.loss_at[1, -1] for curves in all_curves if curves.loss_at.size), default=0.0)
    divisor, unit = (3600, "h") if longest > 7200 else (60, "min") if longest > 300 else (1, "s")
    for index, (curves, label) in enumerate(zip(all_curves, labels, strict=True)):
        colour = COLOURS[index % len(COLOURS)]
        dashes = ("-", "--", ":", "-.")[index // len(COLOURS) % 4]
        last = f" ({headline.show(curves.headline[-1])})" if curves.headline.size else ""
        for column, scale in enumerate((1, divisor)):
            loss_axis = axes[0, column]
            headline_axis = axes[1, column]
            at = curves.loss_at[column] / scale
            evaluated_at = curves.evaluated_at[column] / scale
            training = "training, mean of the workers" if is_single_run else label
            loss_axis.plot(at, curves.loss, dashes, color=colour, label=training)
            loss_axis.plot(
                evaluated_at,
                curves.validation_loss,
                "o",
                markersize=3,
                color=COLOURS[1] if is_single_run else colour,
                label="validation, consensus model" if is_single_run else None,
            )
            headline_axis.fill_between(
                evaluated_at, *curves.headline_by_rank, color=colour, alpha=0.15, linewidth=0
            )
            headline_axis.plot(
                evaluated_at,
                curves.headline,
                dashes,
                marker="o",
                markersize=3,
                color=colour,
                label=label + last,
            )
    clock = " or ".join(sorted({"virtual time" if _is_simulated(run) else "wall clock" for run in run_dirs}))
    for column, x_label in enumerate(("epoch", f"{clock} ({unit})")):
        # A logarithmic axis needs at least one positive value.
        if any((curves.loss > 0).any() for curves in all_curves):
            use_logarithmic_scale(axes[0, column])
        axes[1, column].xaxis.set_major_locator(MaxNLocator("auto", steps=(1, 2, 5, 10)))
        axes[1, column].set_xlabel(x_label)
        axes[1, column].set_xlim(left=0)
    axes[0, 0].set_ylabel("loss" if is_single_run else "loss (line: training, dots: validation)")
    axes[1, 0].set_ylabel(headline.axis)
    if is_single_run:
        axes[0, 0].legend()
    axes[1, 0].legend(
        loc="best", title="line: consensus model\nband: the workers' own models", alignment="left"
    )


def _draw_iterations(axis: Axes, summaries: Sequence[Summary], labels: Sequence[str]) -> None:
    parts = {phase: np.array([s.get(f"{phase}_ms_mean") or 0.0 for s in summaries]) for phase in PHASES}
    total = np.array([s["iteration_ms_mean"] or 0.0 for s in summaries])
    parts["other"] = np.maximum(0.0, total - sum(parts.values()))
    left = np.zeros(len(summaries))
    for phase, milliseconds in parts.items():
        name = "other (logging)" if phase == "other" else phase.replace("_", " ")
        axis.barh(labels, milliseconds, left=left, height=0.65, color=_PHASE_COLOURS[phase], label=name)
        left += milliseconds
    for row, end in enumerate(left):
        length = f"{end:#.3g}".rstrip(".")  # Keep three digits, as in "1.20", but drop the point from "542.".
        axis.annotate(f"{length} ms", (end, row), xytext=(3, 0), textcoords="offset points", va="center")
    axis.margins(x=0.12)
    axis.set_xlim(left=0)
    axis.invert_yaxis()
    axis.grid(axis="y", visible=False)
    axis.set_xlabel("mean time per iteration (ms)")
    axis.legend(ncols=len(parts), loc="lower center", bbox_to_anchor=(0.5, 1.0), columnspacing=1.2)


def _is_simulated(run_dir: Path) -> bool:
    environment = run_dir / "environment.json"
    return environment.is_file() and "simulated" in json.loads(environment.read_bytes())


def _read_curves(run_dir: Path) -> _Curves:
    path = run_dir / "metrics.rank0.jsonl"
    run_metadata = read_metadata(path)
    records = list(read_records(path))
    names = ("epoch", "wall_seconds", "validation_loss", run_metadata.headline.name)
    evaluations: list[list[float]] = []
    for record in records:
        if record["kind"] == "evaluation":
            by_rank = np.array(record["headline_by_rank"], dtype=float)  # None becomes NaN.
            evaluations.append([*(record[name] for name in names), np.nanmin(by_rank), np.nanmax(by_rank)])
    windows = [window for window in pooled_records(records) if window["loss"] is not None]
    num_steps = sum(window["num_steps"] for window in windows)
    length = math.ceil(len(windows) / min(_MAX_LOSS_POINTS, max(num_steps / _MIN_STEPS_PER_POINT, 1)))
    points = np.array(
        [
            [
                fmean(each["epoch"] for each in group),
                fmean(each["wall_seconds"] for each in group),
                merged(group)["loss"],
            ]
            for group in batched(windows, max(length, 1), strict=False)
        ],
        dtype=float,
    ).reshape(-1, 3)
    at = np.array(evaluations, dtype=float).reshape(-1, 6)
    return _Curves(points[:, :2].T, points[:, 2], at[:, :2].T, at[:, 2], at[:, 3], at[:, 4:].T, run_metadata)
