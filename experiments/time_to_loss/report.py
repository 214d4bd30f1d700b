"""Writes the table and the figure of the comparison from curves.csv."""

from __future__ import annotations

import statistics
from itertools import pairwise
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure

from experiments.harness.table_files import markdown_table, read_rows, write_table
from experiments.time_to_loss.plan import BASELINE, HERE, ROUND_TRIP_MS, TITLES
from pushreduce.training.reporting.curves import COLOURS, STYLE

CURVES = "curves.csv"
Curve = list[dict[str, Any]]


def read_curves(folder: Path) -> dict[str, Curve]:
    """Returns the evaluations of each system that has run."""
    rows = read_rows(folder / CURVES) if (folder / CURVES).exists() else []
    return {name: curve for name in TITLES if (curve := [row for row in rows if row["system"] == name])}


def at_loss(curve: Curve, target: float, column: str) -> float | None:
    """Returns a column's value where the loss first reaches `target`, between two evaluations, or else None."""
    if float(curve[0]["loss"]) <= target:
        return float(curve[0][column])
    for before, after in pairwise(curve):
        high, low = float(before["loss"]), float(after["loss"])
        if low <= target:
            share = (high - target) / (high - low)
            return (1 - share) * float(before[column]) + share * float(after[column])
    return None


def table_of(curves: dict[str, Curve]) -> str:
    end = curves[BASELINE][-1]
    target, alone = float(end["loss"]), float(end["alone_seconds"])
    reference, lines = at_loss(curves[BASELINE], target, "seconds"), []
    assert reference is not None
    for name, curve in curves.items():
        first, last = curve[0], curve[-1]
        seconds, steps = (at_loss(curve, target, column) for column in ("seconds", "step"))
        if seconds is None:
            reached = [f"not reached: {float(last['loss']):.2f} after {float(last['seconds']):.0f}", "", ""]
        else:
            reached = [f"{seconds:.0f}", f"{reference / seconds:.1f}", f"{steps:.0f}"]
        # The first evaluation is left out of the rates, because it includes the set-up.
        spent = {key: float(last[key]) - float(first[key]) for key in ("step", "seconds", "link_bytes")}
        rates = ["", ""]
        if num_steps := spent["step"]:
            bits = 8 * spent["link_bytes"] / num_steps / int(end["parameters"])
            rates = [f"{spent['seconds'] / num_steps:.2f}", f"{bits:.2g}"]
        rates.append(f"{statistics.median(float(row['evaluation_seconds']) for row in curve):.2f}")
        lines.append([TITLES[name], *reached, *rates])
    headings = ["System", "Time, s", "Speed-up", "Steps", "s per step", "Bits per parameter and step"]
    return (
        f"Time to a validation loss of {target:.2f}, with one run per system, at {end['rate_mbit']} Mbit/s and a round "
        f"trip of {ROUND_TRIP_MS} ms. When the link was chosen, a step took {alone:.2f} s.\n\n"
        + markdown_table([*headings, "s per evaluation"], lines)
    )


def write_report(folder: Path = HERE) -> str:
    """Writes times.md and figure.png, and returns the table."""
    curves = read_curves(folder)
    table = table_of(curves)
    write_table(folder / "times.md", table)
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(7.5, 4))
        axis = figure.subplots()
        for (name, curve), colour in zip(curves.items(), ["black", *COLOURS], strict=False):
            points = ([float(row[column]) for row in curve] for column in ("seconds", "loss"))
            axis.plot(*points, color=colour, label=TITLES[name].replace("`", ""))
        axis.axhline(float(curves[BASELINE][-1]["loss"]), color="black", linewidth=0.8, linestyle=":")
        axis.set(xlabel="wall-clock time, s", ylabel="validation loss", xlim=(0, None))
        axis.legend()
        figure.savefig(folder / "figure.png")
    return table
