"""Writes names beside the points of a picture, so that none covers another."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.text import Annotation, Text
from matplotlib.transforms import Bbox

_DIRECTIONS = ((1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1))
"""From a point to its name, the best first."""
_DISTANCES = (9, 16, 24, 34, 46, 60, 80)
"""Likewise, in points of print; from the second on a line leads there."""
_RADIUS = 12
"""Of what is kept free around a point, in pixels."""
_CROSSING = 15
"""How much further away a name may be, if it then covers an interval less."""


class Named(NamedTuple):
    """A point, its vertical interval and its name."""

    name: str
    x: float
    y: float
    half_width: float
    colour: str


def name_points(axes: Axes, points: Sequence[Named], others: Sequence[Annotation] = ()) -> list[Annotation]:
    """Writes every name where it covers no other name or point and least of the intervals, and is near.

    Call it when all else is drawn and the axes have their limits and legend.

    Args:
        others: what may not be covered either, besides the legend.
    """
    figure = axes.get_figure(root=True)
    assert figure is not None
    figure.draw_without_rendering()  # lays the axes out
    figure.set_layout_engine("none")
    taken = [box_of(each) for each in others]
    if (legend := axes.get_legend()) is not None:
        taken.append(legend.get_window_extent())
    intervals = []
    for point in points:
        x, y = axes.transData.transform((point.x, point.y))
        taken.append(Bbox([[x - _RADIUS, y - _RADIUS], [x + _RADIUS, y + _RADIUS]]))
        ends = [(point.x, point.y + sign * point.half_width) for sign in (-1, 1)]
        intervals.append(Bbox(axes.transData.transform(ends)))
    labels = []
    for point in points:
        label = axes.annotate(
            point.name,
            (point.x, point.y),
            (0, 0),
            textcoords="offset points",
            color=point.colour,
            arrowprops={"arrowstyle": "-", "color": "0.6", "linewidth": 0.7, "shrinkB": 4},
        )
        places: list[tuple[int, int, int, int, int]] = []
        for away, (x, y) in product(_DISTANCES, _DIRECTIONS):
            _move(label, away, x, y)
            box = box_of(label)
            is_inside = all(axes.bbox.padded(-5).contains(*corner) for corner in box.corners())
            if is_inside and not box.count_overlaps(taken):
                places.append((away + _CROSSING * box.count_overlaps(intervals), len(places), away, x, y))
        assert places, f"no room for {point.name}: make the picture larger"
        _, _, *best = min(places)
        _move(label, *best)
        taken.append(box_of(label))
        labels.append(label)
    return labels


def _move(label: Annotation, away: int, x: int, y: int) -> None:
    """So far from what it names, in one of the directions."""
    label.set_position((away * x, away * y))
    label.set_horizontalalignment({-1: "right", 0: "center", 1: "left"}[x])  # type: ignore[arg-type]
    label.set_verticalalignment({-1: "top", 0: "center", 1: "bottom"}[y])  # type: ignore[arg-type]
    assert label.arrow_patch is not None
    label.arrow_patch.set_visible(away > _DISTANCES[0])


def box_of(text: Annotation) -> Bbox:
    """In pixels, without the line to what it names."""
    figure = text.get_figure(root=True)
    assert figure is not None
    text.update_positions(figure._get_renderer())  # type: ignore[attr-defined]
    return Text.get_window_extent(text)
