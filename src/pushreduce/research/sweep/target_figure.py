"""Draws how a sweep's time to its target depends on the conditions, such as the slowness of a straggler."""

from __future__ import annotations

import math
import statistics
import textwrap
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pushreduce.research.sweep import figure_style
from pushreduce.research.sweep.plan import Axis, Plan, Run
from pushreduce.research.sweep.results import Arrival, arrival_at
from pushreduce.research.training.reporting.metrics import Record
from pushreduce.workloads.workload_spec import Metric

_NAME = "time_to_target"
_AXIS_LABELS = {"straggler_slowness": "slowness of the straggler (factor on its step time)"}
_TICK_CHARACTERS = 72
"""The length of a line of text below the axes, which the names of the conditions share."""
_MAX_LEVEL_NAMES, _MAX_NUMBER_TICKS = 6, 12
"""More names than this are written upright, and more numbers get the usual ticks."""

_Lines = dict[str, dict[str, list[Arrival | None]]]
"""The arrival of each seed, by the name of the line and by the condition."""


def draw_time_to_target(plan: Plan, headline: Metric, records: Mapping[Run, Sequence[Record]]) -> None:
    """Writes the figure if the sweep has a target and several conditions, and otherwise removes it.

    The conditions are the groups, or the numbers of the grid if those make the variants.

    Args:
        records: those of each run that has finished.
    """
    figure_style.remove_figure(plan.folder, _NAME)
    if plan.target is None or not records:
        return
    axis = plan.axis
    is_by_variant = axis is not None and not plan.file.variants
    lines: _Lines = {}
    for run in plan.runs:
        name, condition = (run.group, run.variant) if is_by_variant else (run.variant, run.group)
        arrival = arrival_at(plan.target, headline, records.get(run, ()))
        lines.setdefault(name or "all runs", {}).setdefault(condition, []).append(arrival)
    conditions = list(next(iter(lines.values())))
    if len(conditions) < 2:
        return
    if axis is not None and axis.values.keys() == set(conditions):
        conditions.sort(key=axis.values.__getitem__)
    else:
        axis = None
    draw = partial(_figure, lines, conditions, axis, plan.clock, headline.describe(plan.target))
    figure_style.save_figure(plan.folder, _NAME, draw)


def _point(arrivals: Sequence[Arrival | None]) -> tuple[float, float, float]:
    """Returns the seeds' mean time, and the earliest and the latest moment at which one can have arrived."""
    reached = [arrival for arrival in arrivals if arrival is not None]
    # A mean of only those that got there would make the least reliable variant look fastest.
    if len(reached) < len(arrivals):
        return math.nan, math.nan, math.nan
    seconds = [arrival.seconds for arrival in reached]
    return statistics.fmean(seconds), min(arrival.seconds_before for arrival in reached), max(seconds)


def _figure(lines: _Lines, conditions: Sequence[str], axis: Axis | None, clock: str, target: str) -> Figure:
    points = {name: np.array([_point(line[each]) for each in conditions]).T for name, line in lines.items()}
    names = [_legend_entry(name, own[0]) for name, own in points.items()]
    figure, (row,) = figure_style.new_figure([""], [names])
    axes = row.subplots()
    divisor, unit = figure_style.time_unit(max(np.nan_to_num(own).max() for own in points.values()))
    at = np.arange(len(conditions)) if axis is None else np.array([axis.values[each] for each in conditions])
    styles = [figure_style.line_style(index) for index in range(len(points))]
    for own, style in zip(points.values(), styles, strict=True):
        figure_style.draw_line(axes, at, list(own / divisor), style)
    # A condition stays on the axis even if no variant has reached the target under it.
    axes.update_datalim(np.column_stack([at, np.zeros_like(at)]))
    axes.autoscale_view()
    axes.set_ylim(bottom=0)
    figure_style.label_y(axes, f"{clock.lower()} ({unit})\nto {target}")
    if axis is None:
        _name_conditions(figure, axes, conditions)
    else:
        _number_conditions(axes, axis, at)
    figure_style.add_legend(row, names, styles)
    return figure


def _legend_entry(name: str, seconds: np.ndarray) -> str:
    num_missing = np.isnan(seconds).sum()
    return f"{name} (target not reached at {num_missing} of {len(seconds)})" if num_missing else name


def _name_conditions(figure: Figure, axes: Axes, conditions: Sequence[str]) -> None:
    is_level = len(conditions) <= _MAX_LEVEL_NAMES
    width = _TICK_CHARACTERS // (len(conditions) if is_level else 2)
    wrapped = [textwrap.wrap(condition, width) for condition in conditions]
    labels = ["\n".join(lines) for lines in wrapped]
    axes.set_xticks(range(len(conditions)), labels, rotation=0 if is_level else 90, fontsize=8)
    axes.set_xlim(-0.5, len(conditions) - 0.5)
    inches = 0.14 * max(map(len, wrapped)) if is_level else 0.07 * min(width, max(map(len, conditions)))
    figure.set_figheight(figure.get_figheight() + inches)


def _number_conditions(axes: Axes, axis: Axis, at: np.ndarray) -> None:
    axes.set_xlabel(_AXIS_LABELS.get(axis.name, axis.name.replace("_", " ")))
    if 0 < 20 * at[0] < at[-1]:
        figure_style.use_logarithmic_scale(axes, axes.xaxis)
    if len(at) <= _MAX_NUMBER_TICKS:
        axes.set_xticks(at, [f"{value:g}" for value in at])
