"""Draws the mean learning curves of a sweep, by epoch and by time, with a band for the range of the seeds."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter, StrMethodFormatter

from pushreduce.sweep.plan import Plan, Run
from pushreduce.sweep.results import DIVERGED, FINISHED, records_of, status_of
from pushreduce.training.reporting.curves import COLOURS, STYLE
from pushreduce.training.reporting.metrics import Record
from pushreduce.workloads.workload_spec import Metric

# Publishers refuse the Type 3 fonts that are matplotlib's default. A dollar sign in a name is not a formula.
_STYLE: dict[Any, Any] = STYLE | {"pdf.fonttype": 42, "text.parse_math": False, "lines.linewidth": 1.3}
_DASHES: tuple[Any, ...] = ("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1)))
_WIDTH_INCHES = 6.75
"""The width of the text in a paper with two columns."""
_MAX_PIXELS = 20_000
_MAX_LOSS_POINTS = 60
_MAX_MARKED_POINTS = 12


def draw_curves(plan: Plan, headline: Metric) -> None:
    """Writes metric, validation_loss and training_loss as PDF and PNG. It removes a figure that has no curve."""
    records = {run: records_of(run) for run in plan.runs if status_of(run) == FINISHED}
    figures = (
        ("metric", headline.name, headline.axis, plan.target),
        ("validation_loss", "validation_loss", "validation loss", None),
        ("training_loss", "loss", "training loss of the workers' own models", None),
    )
    for stem, name, label, target in figures:
        files = [plan.folder / f"{stem}.{suffix}" for suffix in ("pdf", "png")]
        for file in files:
            file.unlink(missing_ok=True)
        curves = {run: curve for run, own in records.items() if (curve := _curve(own, name)).size}
        if curves:
            with matplotlib.rc_context(_STYLE):
                figure = _figure(
                    plan.runs, curves, label, plan.clock, target, is_logarithmic=stem != "metric"
                )
                for file in files:
                    figure.savefig(file, dpi=min(300, _MAX_PIXELS / figure.get_figheight()))


def mean_curve(curves: Sequence[np.ndarray]) -> np.ndarray:
    """Returns the rows epoch, mean seconds, mean, lowest and highest value.

    Args:
        curves: the rows epoch, seconds and value of each seed. They are compared at the epochs of the longest one.
    """
    epochs = max(curves, key=lambda curve: curve.shape[1])[0]
    seconds, values = (np.array([np.interp(epochs, each[0], each[row]) for each in curves]) for row in (1, 2))
    return np.array([epochs, seconds.mean(0), values.mean(0), values.min(0), values.max(0)])


def _curve(records: Sequence[Record], name: str) -> np.ndarray:
    """Returns the rows epoch, seconds and value. The training loss is averaged over stretches of samples."""
    kind = "pooled" if name == "loss" else "evaluation"
    own = [record for record in records if record["kind"] == kind and record.get(name) is not None]
    length = math.ceil(len(own) / _MAX_LOSS_POINTS) if own and kind == "pooled" else 1
    points = [
        np.average(
            [(record["epoch"], record["wall_seconds"], record[name]) for record in stretch],
            axis=0,
            weights=[record.get("num_samples", 1) for record in stretch],
        )
        for stretch in batched(own, length, strict=False)
    ]
    return np.array(points).T


def _figure(
    runs: Sequence[Run],
    curves: Mapping[Run, np.ndarray],
    label: str,
    clock: str,
    target: float | None,
    *,
    is_logarithmic: bool,
) -> Figure:
    """Returns a figure with one row for each group. A variant has the same line in all rows."""
    variants = list(dict.fromkeys(run.variant for run in runs))
    groups: dict[str, dict[str, list[Run]]] = {}
    for run in runs:
        groups.setdefault(run.group, {}).setdefault(run.variant, []).append(run)
    longest = max(curve[1, -1] for curve in curves.values())
    divisor, unit = (3600, "h") if longest > 7200 else (60, "min") if longest > 300 else (1, "s")
    names = {
        group: [_legend_entry(own, curves) for own in of_group.values()] for group, of_group in groups.items()
    }
    num_columns = max(1, min(4, 105 // (8 + max(len(name) for own in names.values() for name in own))))
    height = 2.5 + 0.19 * math.ceil(len(variants) / num_columns)
    figure = Figure(figsize=(_WIDTH_INCHES, height * len(groups)))
    panels = figure.subfigures(len(groups), squeeze=False).flat
    for panel, (group, of_group) in zip(panels, groups.items(), strict=True):
        axes = panel.subplots(1, 2, sharey=True)
        handles = []
        for variant, own in of_group.items():
            index = variants.index(variant)
            # Dashes keep the lines apart in grey print, and where they coincide.
            colour, dashes = COLOURS[index % len(COLOURS)], _DASHES[index % len(_DASHES)]
            if of_seeds := [curves[run] for run in own if run in curves]:
                epochs, seconds, *values = mean_curve(of_seeds)
                for axis, at in zip(axes, (epochs, seconds / divisor), strict=True):
                    _draw_line(axis, at, values, colour, dashes)
            handles.append(Line2D([], [], color=colour, linestyle=dashes if of_seeds else "none"))
        for axis, x_label in zip(axes, ("epoch", f"{clock.lower()} ({unit})"), strict=True):
            axis.set_xlabel(x_label)
            axis.set_xlim(left=0)
            axis.xaxis.set_major_locator(MaxNLocator(6, steps=(1, 2, 5, 10)))
            if target is not None:
                axis.axhline(target, color="0.5", linewidth=0.6, zorder=1)
                place = axis.get_yaxis_transform()
                axis.text(
                    0.99, target, "target", transform=place, ha="right", va="bottom", color="0.4", size=7
                )
        axes[0].set_ylabel(label)
        axes[0].set_title(group, loc="left", fontsize="medium")
        if is_logarithmic:
            _scale_loss(axes[0])
        panel.legend(handles, names[group], loc="outside lower center", ncols=num_columns, fontsize=8)
    return figure


def _legend_entry(runs: Sequence[Run], curves: Mapping[Run, np.ndarray]) -> str:
    num_drawn = sum(run in curves for run in runs)
    if num_diverged := sum(status_of(run) == DIVERGED for run in runs):
        return f"{runs[0].variant} ({num_diverged} of {len(runs)} diverged)"
    return runs[0].variant + ("" if num_drawn == len(runs) else f" ({num_drawn} of {len(runs)} seeds)")


def _draw_line(axis: Axes, at: np.ndarray, values: Sequence[np.ndarray], colour: Any, dashes: Any) -> None:
    mean, lowest, highest = values
    axis.fill_between(at, lowest, highest, color=colour, alpha=0.18, linewidth=0)
    marker = "o" if len(at) <= _MAX_MARKED_POINTS else None
    axis.plot(at, mean, color=colour, linestyle=dashes, marker=marker, markersize=2.5)


def _scale_loss(axis: Axes) -> None:
    """Makes the axis logarithmic if the loss is positive and spans enough for that to help."""
    lowest, highest = axis.dataLim.intervaly
    if 0 < 4 * lowest < highest:
        axis.set_yscale("log")
        axis.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if highest < 1000 * lowest else (1,)))
        axis.yaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
        axis.yaxis.set_minor_formatter(NullFormatter())
