"""Plots each algorithm's speed-up on a slow network against its accuracy loss, for `scripts/algorithms --write`."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import ceil
from pathlib import Path

import matplotlib

from experiments.harness.table_files import read_rows

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.axes import Axes
from matplotlib.colors import to_rgba
from matplotlib.ticker import FixedLocator, FuncFormatter, NullLocator

from experiments.harness.tables.point_labels import Named, name_points
from pushreduce.training.reporting.curves import COLOURS, STYLE
from pushreduce.training.reporting.intervals import half_width_95

ACCURACY, GROUP = Path("fashion_mnist", "algorithms"), "8 workers, iid"
SPEED, SLOW, FASTER = Path("speed", "networks", "results.csv"), "1 Gbit/s", "10 Gbit/s"
BASELINE = "SGD-AR"
NAMES = {
    BASELINE: "all-reduce SGD, PyTorch DDP",
    "DDP, PowerSGD(4)": "PyTorch DDP + PowerSGD",
    "PyTorch's local SGD(8)": "PyTorch's local SGD",
}
"""Labels for the systems whose names in the experiments would be unclear to a newcomer."""
SAME_RULE = {"DDP, PowerSGD(4)": "PowerSGD(4), feedback", "PyTorch's local SGD(8)": "Local SGD(8)"}
"""The pushreduce algorithm with the same rule as a PyTorch system. It stands in if that accuracy was not measured."""
KINDS = {BASELINE: ("black", "D"), "this package": (COLOURS[0], "o"), "PyTorch's own": (COLOURS[1], "s")}
"""The colour and marker of each kind of system."""


@dataclass(frozen=True)
class Point:
    """The speed and accuracy of one system."""

    system: str
    speed: tuple[float, float, float]
    """The speed-up of an iteration over SGD-AR: the median, minimum and maximum over the rounds."""
    points: float
    """The top-1 minus that of SGD-AR, averaged over seeds."""
    half_width: float
    """The half-width of the 95 % interval of `points`."""

    @property
    def named(self) -> Named:
        """The point as it is drawn and labelled."""
        name, colour = NAMES.get(self.system, self.system), KINDS[self.kind][0]
        return Named(name, self.speed[0], -self.points, self.half_width, colour)

    @property
    def kind(self) -> str:
        """The point's key in KINDS."""
        if self.system == BASELINE:
            return BASELINE
        return "PyTorch's own" if "DDP" in self.system or "PyTorch" in self.system else "this package"


def read_points(experiments: Path) -> list[Point]:
    """Returns every system whose speed and accuracy were both measured with 8 workers."""
    top1 = _top1(experiments / ACCURACY)
    points = []
    for system, ratios in _iterations(experiments / SPEED, SLOW):
        seeds = top1.get(system, {})
        differences = [top1_percent - top1[BASELINE][seed] for seed, top1_percent in seeds.items()]
        if differences:
            median, least, most = (1 / ratio for ratio in ratios)
            # A single seed has no interval, and neither has the baseline.
            half_width = 0.0 if system == BASELINE or len(seeds) < 2 else half_width_95(differences)
            points.append(Point(system, (median, most, least), statistics.mean(differences), half_width))
    return points


def _top1(folder: Path) -> dict[str, dict[str, float]]:
    """Returns the final top-1 % by system and seed."""
    top1: dict[str, dict[str, float]] = {}
    for row in read_rows(folder / "results.csv"):
        if row["group"] == GROUP:
            top1.setdefault(row["variant"], {})[row["seed"]] = float(row["top1_percent"])
    return {system: top1[rule] for system, rule in SAME_RULE.items()} | top1


def _iterations(path: Path, network: str) -> Iterator[tuple[str, tuple[float, float, float]]]:
    """Yields every system with the median, minimum and maximum of its iteration time over SGD-AR's."""
    for row in read_rows(path):
        if (row["network"], row["measure"]) == (network, f"iteration / {BASELINE}'s"):
            yield row["system"], (float(row["median"]), float(row["min"]), float(row["max"]))


def draw_choice(experiments: Path, png: Path) -> None:
    """Draws the plot. Speed increases to the right, and accuracy loss increases downwards."""
    points = read_points(experiments)
    systems = {point.system for point in points}
    faster = [
        1 / median for system, (median, *_) in _iterations(experiments / SPEED, FASTER) if system in systems
    ]
    with matplotlib.rc_context(STYLE | {"font.size": 10.5}):
        figure, axes = plt.subplots(figsize=(9, 6))
        axes.axvspan(
            min(faster), max(faster), color="0.92", zorder=0, label=f"all systems, at the ratio for {FASTER}"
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
        axes.set_xlabel(
            "Steps per second relative to all-reduce SGD\n"
            f"(1 MiB model, sleep as compute, send / compute ratio of ResNet-50 on {SLOW})"
        )
        axes.set_ylabel("Top-1 lost on Fashion-MNIST with an MLP (points)")
        axes.set_title(
            "Speed and accuracy with 8 workers on a slow network, from two separate experiments", loc="left"
        )
        name_points(axes, [point.named for point in points], [corner])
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
        fontsize=9,
        title_fontsize=9,
        title="Bars show the 95 % interval over seeds and the range of 3 timings.\n"
        "PyTorch's PowerSGD and local SGD are drawn at the accuracy of ours.",
    )
