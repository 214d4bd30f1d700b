"""The size, lines, labels and files that all figures of a sweep share, so that they suit a paper."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure, SubFigure
from matplotlib.lines import Line2D
from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

from pushreduce.research.training.reporting.curves import COLOURS, STYLE

# Publishers refuse the Type 3 fonts that are matplotlib's default. A dollar sign in a name is not a formula.
_STYLE: dict[Any, Any] = STYLE | {"pdf.fonttype": 42, "text.parse_math": False, "lines.linewidth": 1.3}
_DASHES: tuple[Any, ...] = ("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1)))
_WIDTH_INCHES = 6.75
"""The width of the text in a paper with two columns."""
_PLOT_INCHES, _TEXT_LINE_INCHES = 2.5, 0.19
_Y_LABEL_CHARACTERS, _TITLE_CHARACTERS, _LEGEND_CHARACTERS = 26, 70, 96
"""The length of a line of text that fits beside, above and below the axes."""
_LEGEND_HANDLE_CHARACTERS = 8
_MAX_PIXELS = 20_000
_MAX_MARKED_POINTS = 12
_SUFFIXES = ("pdf", "png")


def remove_figure(folder: Path, name: str) -> None:
    for suffix in _SUFFIXES:
        (folder / f"{name}.{suffix}").unlink(missing_ok=True)


def save_figure(folder: Path, name: str, draw: Callable[[], Figure]) -> None:
    """Calls `draw` in the common style, and writes its figure as PDF and PNG."""
    with matplotlib.rc_context(_STYLE):
        figure = draw()
        for suffix in _SUFFIXES:
            figure.savefig(folder / f"{name}.{suffix}", dpi=min(300, _MAX_PIXELS / figure.get_figheight()))


def new_figure(titles: Sequence[str], legends: Sequence[Sequence[str]]) -> tuple[Figure, list[SubFigure]]:
    """Returns a figure and its rows, each of which has its title and room for a legend with these names."""
    wrapped = [textwrap.wrap(title, _TITLE_CHARACTERS) for title in titles]
    heights = [
        _PLOT_INCHES + _TEXT_LINE_INCHES * (len(title) + _num_legend_lines(names))
        for title, names in zip(wrapped, legends, strict=True)
    ]
    figure = Figure(figsize=(_WIDTH_INCHES, sum(heights)))
    rows = list(figure.subfigures(len(heights), squeeze=False, height_ratios=heights).flat)
    for row, title in zip(rows, wrapped, strict=True):
        if title:
            row.suptitle("\n".join(title), fontsize="medium")
    return figure, rows


def line_style(index: int) -> dict[str, Any]:
    """Returns the style of a variant's line. Dashes keep the lines apart in grey print, and where they coincide."""
    return {"color": COLOURS[index % len(COLOURS)], "linestyle": _DASHES[index % len(_DASHES)]}


def draw_line(axes: Axes, at: np.ndarray, values: Sequence[np.ndarray], style: dict[str, Any]) -> None:
    """Draws the first of `values` as a line, and a band from the second to the third."""
    mean, lowest, highest = values
    axes.fill_between(at, lowest, highest, color=style["color"], alpha=0.18, linewidth=0)
    axes.plot(at, mean, marker="o" if len(at) <= _MAX_MARKED_POINTS else None, markersize=2.5, **style)


def label_y(axes: Axes, label: str) -> None:
    """Sets the label of the y-axis, and breaks those of its lines that would be longer than the axis."""
    if max(map(len, label.splitlines())) > _Y_LABEL_CHARACTERS:
        label = label.replace(" (lower", "\n(lower")
    axes.set_ylabel("\n".join(textwrap.fill(line, _Y_LABEL_CHARACTERS) for line in label.splitlines()))


def add_legend(row: SubFigure, names: Sequence[str], styles: Sequence[dict[str, Any] | None]) -> None:
    """Adds the legend of a row of `new_figure`. A name whose style is None has no line."""
    handles = [Line2D([], [], **style) if style else Line2D([], [], linestyle="none") for style in styles]
    labels = ["\n".join(_legend_lines(name)) for name in names]
    row.legend(handles, labels, loc="outside lower center", ncols=_num_legend_columns(names), fontsize=8)


def _legend_lines(name: str) -> list[str]:
    return textwrap.wrap(name, _LEGEND_CHARACTERS - _LEGEND_HANDLE_CHARACTERS)


def _num_legend_columns(names: Sequence[str]) -> int:
    return max(1, min(4, _LEGEND_CHARACTERS // (_LEGEND_HANDLE_CHARACTERS + max(map(len, names)))))


def _num_legend_lines(names: Sequence[str]) -> int:
    return math.ceil(sum(len(_legend_lines(name)) for name in names) / _num_legend_columns(names))


def time_unit(longest_seconds: float) -> tuple[int, str]:
    """Returns the seconds in a unit that suits an axis of this length, and the unit's symbol."""
    return (3600, "h") if longest_seconds > 7200 else (60, "min") if longest_seconds > 300 else (1, "s")


def use_logarithmic_scale(axes: Axes, axis: Axis) -> None:
    """Makes the x-axis or the y-axis logarithmic, with plain numbers at its ticks."""
    lowest, highest = axis.get_data_interval()
    (axes.set_xscale if axis is axes.xaxis else axes.set_yscale)("log")
    axis.set_major_locator(LogLocator(subs=(1, 2, 5) if highest < 1000 * lowest else (1,)))
    axis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axis.set_minor_formatter(NullFormatter())
