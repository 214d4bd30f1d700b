"""Plots how much each variant of an experiment gains or loses against the baseline."""

from __future__ import annotations

import re
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt

from pushreduce.research.training.reporting.curves import COLOURS, STYLE
from pushreduce.research.training.reporting.intervals import half_width_95
from pushreduce.workloads.workload_spec import Metric

_COLUMNS = 2


def draw_differences(rows: Sequence[Mapping[str, Any]], baseline: str, headline: Metric, png: Path) -> None:
    """Plots each variant's headline metric minus the baseline's at the same seed, with one panel per group.

    Dots are seeds, the diamond is their mean, and the bar is its 95 % interval. Each panel has its own scale, because
    groups differ more than variants do.

    Args:
        rows: the rows of results.csv, with group, variant, seed and the headline metric.
        png: the file to write. Nothing is written if there is nothing to compare yet.
    """
    values = {(row["group"], row["variant"], int(row["seed"])): float(row[headline.name]) for row in rows}
    differences: dict[str, dict[str, list[float]]] = {}
    for (group, variant, seed), value in values.items():
        if variant != baseline and (group, baseline, seed) in values:
            of_group = differences.setdefault(group, {})
            of_group.setdefault(variant, []).append(value - values[group, baseline, seed])
    if not differences:
        return
    differences = dict(sorted(differences.items(), key=lambda item: _by_number(item[0])))
    num_columns = min(_COLUMNS, len(differences))
    num_lines = -(-len(differences) // num_columns)
    height = 0.7 + 0.28 * max(len(variants) for variants in differences.values())
    with matplotlib.rc_context(STYLE):
        figure, axes = plt.subplots(num_lines, num_columns, figsize=(9, num_lines * height), squeeze=False)
        for axis in axes.flat:
            axis.set_axis_off()
        for axis, (group, variants) in zip(axes.flat, differences.items(), strict=False):
            axis.set_axis_on()
            axis.axvline(0, color="black", linewidth=0.8)
            for line, (of_seeds, colour) in enumerate(zip(variants.values(), COLOURS * 9, strict=False)):
                mean, half = statistics.mean(of_seeds), half_width_95(of_seeds)
                error = None if len(of_seeds) < 2 else half
                axis.errorbar(mean, line, xerr=error, fmt="D", color=colour, markersize=5, capsize=3)
                axis.plot(of_seeds, [line] * len(of_seeds), "o", color=colour, markersize=3, alpha=0.5)
            axis.set_yticks(range(len(variants)), list(variants))
            axis.set_ylim(len(variants) - 0.5, -0.5)
            axis.set_title(group, fontsize=9, loc="left")
        figure.supxlabel(
            f"{headline.label} minus {baseline}'s at the same seed (diamond: mean, bar: 95 % interval, dots: seeds)",
            fontsize=9,
        )
        figure.savefig(png)
        plt.close(figure)


def _by_number(name: str) -> list[tuple[str, int]]:
    """Returns a key that sorts "8 nodes" before "32 nodes"."""
    return [(word, int(number or 0)) for word, number in re.findall(r"(\D*)(\d*)", name)]
