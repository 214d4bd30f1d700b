"""Labels the points of a plot without overlaps. textalloc chooses the positions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import matplotlib
import numpy as np
import textalloc
from matplotlib.axes import Axes
from matplotlib.text import Annotation, Text
from matplotlib.transforms import Bbox


class Named(NamedTuple):
    """A point with its label and the half-width of its vertical error bar."""

    name: str
    x: float
    y: float
    half_width: float
    colour: str


def name_points(axes: Axes, points: Sequence[Named], others: Sequence[Annotation] = ()) -> list[Text]:
    """Labels every point, and avoids other labels, the points, their error bars and the legend.

    Call it last, after the axes have their limits and legend.

    Args:
        others: further annotations that labels must not cover.
    """
    figure = axes.get_figure(root=True)
    assert figure is not None
    figure.draw_without_rendering()
    figure.set_layout_engine("none")  # A later layout pass would move the axes under the labels.
    boxes = [box_of(each) for each in others]
    if (legend := axes.get_legend()) is not None:
        boxes.append(legend.get_window_extent())
    # textalloc avoids lines, so each box is passed as its outline and a diagonal.
    lines = [axes.transData.inverted().transform(box.corners()[[0, 1, 3, 2, 0, 3]]) for box in boxes]
    lines += [
        np.array([(p.x, p.y - p.half_width), (p.x, p.y + p.half_width)]) for p in points if p.half_width
    ]
    names, x, y, _, colours = map(list, zip(*points, strict=True))
    _, _, labels, _ = textalloc.allocate(
        axes,
        x,
        y,
        names,
        x_scatter=x,
        y_scatter=y,
        x_lines=[line[:, 0] for line in lines],
        y_lines=[line[:, 1] for line in lines],
        textsize=matplotlib.rcParams["font.size"],
        textcolor=colours,
        linecolor="0.6",
        linewidth=0.7,
        margin=0.004,
        nbr_candidates=1000,
        avoid_label_lines_overlap=True,
        draw_all=False,
    )
    for name, label in zip(names, labels, strict=True):
        assert label is not None, f"there is no space for the label {name}: make the plot larger"
    return labels


def box_of(text: Text) -> Bbox:
    """Returns the bounding box of a label in pixels, without its leader line."""
    if isinstance(text, Annotation):
        text.get_window_extent()  # This updates the annotation's position.
    return Text.get_window_extent(text)
