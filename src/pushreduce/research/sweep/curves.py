"""Draws the mean learning curves of a sweep, by epoch, time and bytes, with a band for the range of the seeds."""

from __future__ import annotations

import csv
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from pushreduce.research.sweep import figure_style
from pushreduce.research.sweep.plan import Plan, Run
from pushreduce.research.sweep.results import DIVERGED, Records, metrics_of, status_of
from pushreduce.research.sweep.target_figure import draw_time_to_target
from pushreduce.research.training.reporting.metrics import Record
from pushreduce.research.training.reporting.summary import during_training
from pushreduce.workloads.own import KEY_PREFIX
from pushreduce.workloads.workload_spec import Metric

_EPOCH, _SECONDS, _BYTES = range(3)
"""The first rows of a curve. Its last row has the values."""
_MAX_LOSS_POINTS = 60


class _Chart(NamedTuple):
    """The description of one figure."""

    name: str
    key: str
    """The entry of the records that it shows."""
    label: str
    may_be_logarithmic: bool = True
    target: float | None = None
    x_rows: tuple[int, ...] = (_EPOCH, _SECONDS)
    """The rows of a curve against which it is drawn, side by side."""


def draw_curves(plan: Plan, headline: Metric, records: Records) -> None:
    """Writes all figures of a sweep as PDF and PNG. It removes a figure that has no curve."""
    for chart in _charts(headline, metrics_of(plan), plan.target):
        figure_style.remove_figure(plan.folder, chart.name)
        curves = {run: curve for run, own in records.items() if (curve := _curve(own, chart.key)).size}
        if _BYTES in chart.x_rows and not any(curve[_BYTES].any() for curve in curves.values()):
            continue
        if curves:
            figure_style.save_figure(plan.folder, chart.name, partial(_figure, plan, curves, chart))
    draw_time_to_target(plan, headline, records)


def remove_figures_of_former_metrics(plan: Plan) -> None:
    """Removes the figures of the own metrics in `results.csv`. Call it before that file is written again."""
    with (
        suppress(FileNotFoundError),
        (plan.folder / "results.csv").open(encoding="utf-8", errors="replace") as file,
    ):
        for column in next(csv.reader(file), ()):
            if column.startswith(KEY_PREFIX):
                figure_style.remove_figure(plan.folder, column)


def _charts(headline: Metric, metrics: Sequence[Metric], target: float | None) -> list[_Chart]:
    def of_metric(metric: Metric) -> _Chart:
        return _Chart(metric.name, metric.name, metric.axis, not metric.higher_is_better)

    main = of_metric(headline)._replace(name="metric", target=target)
    return [
        main,
        main._replace(name="metric_by_bytes", x_rows=(_BYTES,)),
        *(of_metric(metric) for metric in metrics if metric.name != headline.name),
        _Chart("validation_loss", "validation_loss", "validation loss"),
        _Chart("training_loss", "consensus_training_loss", "training loss of the consensus model"),
        _Chart("workers_loss", "loss", "training loss of the workers' own models"),
        _Chart("consensus_distance", "consensus_distance", "consensus distance (L2)"),
    ]


def mean_curve(curves: Sequence[np.ndarray]) -> np.ndarray:
    """Returns the mean of each row of the seeds' curves, and then their lowest and their highest value.

    Args:
        curves: for each seed, a row of epochs, any further rows, and a row of values. They are compared at the epochs
            of the longest one.
    """
    epochs = max(curves, key=lambda curve: curve.shape[1])[_EPOCH]
    rows = np.array([[np.interp(epochs, curve[_EPOCH], row) for row in curve[1:]] for curve in curves])
    values = rows[:, -1]
    return np.array([epochs, *rows.mean(0), values.min(0), values.max(0)])


def _curve(records: Sequence[Record], key: str) -> np.ndarray:
    """Returns the rows epoch, seconds, bytes that a worker has sent, and value.

    The workers' own loss is averaged over stretches of samples.
    """
    pooled = [record for record in records if record["kind"] == "pooled"]
    evaluations = [record for record in records if record["kind"] == "evaluation"]
    shown = {"loss": pooled, "consensus_distance": during_training(evaluations)}.get(key, evaluations)
    own = [record for record in shown if record.get(key) is not None]
    if not own:
        return np.empty(0)
    length = math.ceil(len(own) / _MAX_LOSS_POINTS) if key == "loss" else 1
    points = [
        np.average(
            [(record["epoch"], record["wall_seconds"], record[key]) for record in stretch],
            axis=0,
            weights=[record.get("num_samples", 1) for record in stretch],
        )
        for stretch in batched(own, length, strict=False)
    ]
    epochs, seconds, values = np.array(points).T
    sent = np.cumsum([0, *(record["bytes_on_wire"] for record in pooled)])
    num_bytes = np.interp(epochs, [0, *(record["epoch"] for record in pooled)], sent)
    return np.array([epochs, seconds, num_bytes, values])


def _figure(plan: Plan, curves: Mapping[Run, np.ndarray], chart: _Chart) -> Figure:
    """Returns a figure with one row for each group. A variant has the same line in all rows."""
    variants = list(dict.fromkeys(run.variant for run in plan.runs))
    groups: dict[str, dict[str, list[Run]]] = {}
    for run in plan.runs:
        groups.setdefault(run.group, {}).setdefault(run.variant, []).append(run)
    legends = [[_legend_entry(own, curves) for own in group.values()] for group in groups.values()]
    figure, rows = figure_style.new_figure(list(groups), legends)
    scales = [_x_scale(x_row, plan.clock, list(curves.values())) for x_row in chart.x_rows]
    for row, group, names in zip(rows, groups.values(), legends, strict=True):
        all_axes = row.subplots(1, len(scales), sharey=True, squeeze=False)[0]
        styles = []
        for variant, own in group.items():
            style = figure_style.line_style(variants.index(variant))
            if of_seeds := [curves[run] for run in own if run in curves]:
                mean = mean_curve(of_seeds)
                for axes, x_row, (divisor, _) in zip(all_axes, chart.x_rows, scales, strict=True):
                    figure_style.draw_line(axes, mean[x_row] / divisor, list(mean[-3:]), style)
            styles.append(style if of_seeds else None)
        for axes, x_row, (_, label) in zip(all_axes, chart.x_rows, scales, strict=True):
            _finish_x_axis(axes, label, may_be_logarithmic=x_row == _BYTES)
            if chart.target is not None:
                _draw_target(axes, chart.target)
        _finish_y_axis(all_axes[0], chart)
        figure_style.add_legend(row, names, styles)
    return figure


def _x_scale(x_row: int, clock: str, curves: Sequence[np.ndarray]) -> tuple[float, str]:
    """Returns the divisor and the label of an axis that shows this row of the curves."""
    largest = max(curve[x_row, -1] for curve in curves)
    if x_row == _SECONDS:
        divisor, unit = figure_style.time_unit(largest)
        return divisor, f"{clock.lower()} ({unit})"
    if x_row == _BYTES:
        size, unit = (1e9, "GB") if largest > 1e10 else (1e6, "MB") if largest > 1e6 else (1e3, "kB")
        return size, f"sent by a worker ({unit})"
    return 1, "epoch"


def _finish_x_axis(axes: Axes, label: str, *, may_be_logarithmic: bool) -> None:
    axes.set_xlabel(label)
    # Compression can shorten a curve so much that a linear axis would hide it.
    ends = [np.asarray(line.get_xdata())[-1] for line in axes.lines]
    if may_be_logarithmic and ends and axes.dataLim.x0 > 0 and max(ends) > 10 * min(ends):
        figure_style.use_logarithmic_scale(axes, axes.xaxis)
    else:
        axes.set_xlim(left=0)
        axes.xaxis.set_major_locator(MaxNLocator(6, steps=(1, 2, 5, 10)))


def _finish_y_axis(axes: Axes, chart: _Chart) -> None:
    figure_style.label_y(axes, chart.label)
    lowest, highest = axes.dataLim.intervaly
    if chart.may_be_logarithmic and 0 < 4 * lowest < highest:
        figure_style.use_logarithmic_scale(axes, axes.yaxis)


def _draw_target(axes: Axes, target: float) -> None:
    axes.axhline(target, color="0.5", linewidth=0.6, zorder=1)
    place = axes.get_yaxis_transform()
    axes.text(0.01, target, "target", transform=place, ha="left", va="bottom", color="0.4", size=7)


def _legend_entry(runs: Sequence[Run], curves: Mapping[Run, np.ndarray]) -> str:
    num_drawn = sum(run in curves for run in runs)
    if num_diverged := sum(status_of(run) == DIVERGED for run in runs):
        return f"{runs[0].variant} ({num_diverged} of {len(runs)} diverged)"
    return runs[0].variant + ("" if num_drawn == len(runs) else f" ({num_drawn} of {len(runs)} seeds)")
