"""The README's first picture: what every algorithm gains in time on a slow network, and what it loses in accuracy.

Owns which measurements are drawn, and how. It is drawn by `scripts/algorithms --write`.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import ceil
from pathlib import Path

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.axes import Axes
from matplotlib.colors import to_rgba
from matplotlib.ticker import FixedLocator, FuncFormatter, NullLocator

from experiments.harness.experiment import read_rows
from experiments.tables.point_labels import Named, name_points
from pushreduce.training.reporting.curves import COLOURS, STYLE
from pushreduce.training.reporting.intervals import half_width_95

ACCURACY, GROUP = Path("fashion_mnist", "algorithms"), "8 workers, iid"
SPEED, SLOW, FASTER = Path("speed", "networks", "results.csv"), "1 Gbit/s", "10 Gbit/s"
BASELINE = "SGD-AR"
NAMES = {
    BASELINE: "all-reduce SGD, PyTorch DDP",
    "DDP, PowerSGD(4)": "PyTorch DDP + PowerSGD",
    "DDP, bfloat16": "PyTorch DDP + bfloat16",
    "PyTorch's local SGD(8)": "PyTorch's local SGD",
}
"""Where a newcomer would not know them by those of the experiments."""
SAME_RULE = {"DDP, PowerSGD(4)": "PowerSGD(4), feedback", "PyTorch's local SGD(8)": "Local SGD(8)"}
"""Of PyTorch's, the algorithm of this package with the same rule: its accuracy counts where none was measured."""
KINDS = {BASELINE: ("black", "D"), "this package": (COLOURS[0], "o"), "PyTorch's own": (COLOURS[1], "s")}
"""Colour and marker."""


@dataclass(frozen=True)
class Point:
    """One system."""

    system: str
    speed: tuple[float, float, float]
    """Steps in the time of one of SGD-AR's: median, least and most of the rounds."""
    points: float
    """Top-1 less SGD-AR's, mean over seeds."""
    half_width: float
    """Of its 95 % interval."""

    @property
    def named(self) -> Named:
        """As it is drawn."""
        name, colour = NAMES.get(self.system, self.system), KINDS[self.kind][0]
        return Named(name, self.speed[0], -self.points, self.half_width, colour)

    @property
    def kind(self) -> str:
        """One of KINDS."""
        if self.system == BASELINE:
            return BASELINE
        return "PyTorch's own" if "DDP" in self.system or "PyTorch" in self.system else "this package"


def read_points(experiments: Path) -> list[Point]:
    """Every system whose speed and accuracy were both measured, with 8 workers."""
    top1 = _top1(experiments / ACCURACY)
    points = []
    for system, ratios in _iterations(experiments / SPEED, SLOW):
        seeds = top1.get(system, {})
        differences = [top1_percent - top1[BASELINE][seed] for seed, top1_percent in seeds.items()]
        if differences:
            median, least, most = (1 / ratio for ratio in ratios)
            # Of one seed there is no interval, and none of what all are held against.
            half_width = 0.0 if system == BASELINE or len(seeds) < 2 else half_width_95(differences)
            points.append(Point(system, (median, most, least), statistics.mean(differences), half_width))
    return points


def _top1(folder: Path) -> dict[str, dict[str, float]]:
    """Of every system, seed -> top-1 % at the end."""
    top1: dict[str, dict[str, float]] = {}
    for row in read_rows(folder / "results.csv"):
        if row["group"] == GROUP:
            top1.setdefault(row["variant"], {})[row["seed"]] = float(row["top1_percent"])
    for row in read_rows(folder / "torch_peers.csv"):  # epoch by epoch
        top1.setdefault(row["variant"], {})[row["seed"]] = float(row["top1_percent"])
    return {system: top1[rule] for system, rule in SAME_RULE.items()} | top1


def _iterations(path: Path, network: str) -> Iterator[tuple[str, tuple[float, float, float]]]:
    """Every system, and what its iteration takes of SGD-AR's: median, least and most."""
    for row in read_rows(path):
        if (row["network"], row["measure"]) == (network, f"iteration / {BASELINE}'s"):
            yield row["system"], (float(row["median"]), float(row["min"]), float(row["max"]))


def draw_choice(experiments: Path, png: Path) -> None:
    """Draws them: speed to the right, accuracy lost downwards."""
    points = read_points(experiments)
    systems = {point.system for point in points}
    faster = [
        1 / median for system, (median, *_) in _iterations(experiments / SPEED, FASTER) if system in systems
    ]
    with matplotlib.rc_context(STYLE | {"font.size": 10.5}):
        figure, axes = plt.subplots(figsize=(9, 5.6))
        axes.axvspan(min(faster), max(faster), color="0.92", zorder=0)
        where = (statistics.mean((min(faster), max(faster))), 0.02)
        of_faster = axes.annotate(
            f"on {FASTER}\nall are in here",
            where,
            xycoords=("data", "axes fraction"),
            ha="center",
            color="0.35",
        )
        corner = axes.annotate(
            "better ↗",
            (0.99, 0.98),
            xycoords="axes fraction",
            ha="right",
            va="top",
            color=COLOURS[2],
            weight="bold",
        )
        _draw_points(axes, points)
        axes.set_xscale("log")
        axes.xaxis.set_major_locator(FixedLocator([0.5, 1, 2, 3, 4, 5]))
        axes.xaxis.set_minor_locator(NullLocator())
        axes.xaxis.set_major_formatter(FuncFormatter(lambda times, _: f"{times:g}x"))
        axes.set_xlim(0.42, 11)
        deepest = max(point.half_width - point.points for point in points)
        axes.set_yticks(range(ceil(deepest) + 1))
        axes.set_ylim(deepest + 0.4, -1.0)
        axes.set_xlabel(f"training steps in the same time, on a slow network ({SLOW})")
        axes.set_ylabel("accuracy lost, percentage points")
        axes.set_title(
            "8 machines on a slow network: what is gained in time, and lost in accuracy", loc="left"
        )
        name_points(axes, [point.named for point in points], [of_faster, corner])
        figure.savefig(png)
        plt.close(figure)


def _draw_points(axes: Axes, points: Sequence[Point]) -> None:
    for kind, (colour, marker) in KINDS.items():
        own = [point for point in points if point.kind == kind]
        speeds = [point.speed[0] for point in own]
        axes.errorbar(
            speeds,
            [-point.points for point in own],
            yerr=[point.half_width for point in own],
            xerr=[[abs(point.speed[end] - point.speed[0]) for point in own] for end in (1, 2)],
            fmt=marker,
            color=colour,
            ecolor=to_rgba(colour, 0.35),
        )
        if kind != BASELINE:
            axes.plot([], [], marker, color=colour, label=kind)
    axes.legend(
        loc="lower left",
        alignment="left",
        title="bars: 95 % interval of 3 seeds,\nrange of 3 measurements",
    )
