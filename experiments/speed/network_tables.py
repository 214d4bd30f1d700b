"""Turns the blocks of `measure.py --networks` into tables and a plot.

Next to blocks.jsonl it writes emulated.csv (one row per block), results.csv and results.md (the iteration time of every
system on every network), and figure.png. Iteration times are relative to the compute time of a block's slowest rank.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import numpy as np
from matplotlib.axes import Axes
from matplotlib.patches import Patch

from experiments.harness.table_files import write_rows, write_table
from experiments.harness.timing import describe
from experiments.speed import pieces
from experiments.speed.blocks import read
from experiments.speed.tables import COLUMNS, send_ms, summarise
from pushreduce.research.training.reporting.curves import COLOURS, STYLE

REFERENCE = "SGD-AR"
OVER_COMPUTE, OVER_REFERENCE = "iteration / compute", f"iteration / {REFERENCE}'s"
_HEADINGS = {OVER_COMPUTE: "Iteration / compute time", OVER_REFERENCE: f"Iteration / {REFERENCE}'s"}
RESULT_COLUMNS = ("network", "send_over_compute", "system", "measure", "median", "min", "max", "n")
Row = Mapping[str, Any]


def write(folder: Path) -> None:
    """Writes all outputs from `folder`/blocks.jsonl."""
    lines = read(folder / "blocks.jsonl")
    cores = next((line["machine"]["cores"] for line in lines if "machine" in line), 1)
    blocks = [{"network": line["network"], **summarise(line, cores)} for line in lines if "system" in line]
    write_rows(folder / "emulated.csv", blocks, ("network", *COLUMNS), num_digits=6)
    results = list(compare(blocks))
    write_rows(folder / "results.csv", results, RESULT_COLUMNS, num_digits=6)
    write_table(folder / "results.md", table(results))
    if results:
        draw(results, folder / "figure.png")


def compare(blocks: Iterable[Row]) -> Iterable[dict[str, Any]]:
    """Yields the measures of every system on every network, slowest network first, from one ratio per round."""
    rounds: dict[tuple[str, str], dict[int, Row]] = {}
    for block in blocks:
        rounds.setdefault((block["network"], block["algorithm"]), {})[block["block"]] = block
    for piece in sorted(pieces.NETWORKS, key=lambda piece: piece.compute_seconds):
        assert piece.network is not None
        facts = {
            "network": piece.network,
            "send_over_compute": send_ms(pieces.RATE_MBIT) / (1e3 * piece.compute_seconds),
        }
        reference = rounds.get((piece.network, REFERENCE), {})
        for system in piece.systems:
            own = rounds.get((piece.network, system), {})
            for measure, values in (
                (OVER_COMPUTE, [row["iteration_ms"] / row["compute_ms_slowest"] for row in own.values()]),
                (
                    OVER_REFERENCE,
                    [
                        own[i]["iteration_ms"] / reference[i]["iteration_ms"]
                        for i in own.keys() & reference.keys()
                    ],
                ),
            ):
                if values:
                    spread = {key: describe(values)[key] for key in ("median", "min", "max", "n")}
                    yield {**facts, "system": system, "measure": measure, **spread}


def table(results: Sequence[Row]) -> str:
    """Returns a Markdown table with one row per system, sorted by the time on the slowest network."""
    ratios = {row["network"]: row["send_over_compute"] for row in results}
    if not ratios:
        return "Not measured yet.\n"
    cells = {
        (row["network"], row["system"], row["measure"]): "{median:.2f} ({min:.2f} … {max:.2f})".format(**row)
        for row in results
    }
    columns = [(network, measure) for measure in (OVER_COMPUTE, OVER_REFERENCE) for network in ratios]
    headings = [
        f"{_HEADINGS[measure]} (send / compute = {ratios[network]:.2f})" for network, measure in columns
    ]
    lines = [f"| System | {' | '.join(headings)} |", "|---|" + "---|" * len(headings)]
    first = next(iter(ratios))
    for row in sorted(of_measure(results, first), key=lambda row: row["median"]):
        own = [cells.get((network, row["system"], measure), "") for network, measure in columns]
        lines.append(f"| {row['system']} | {' | '.join(own)} |")
    return "\n".join(lines) + "\n"


def of_measure(results: Iterable[Row], network: str) -> list[Row]:
    """Returns the rows that give iteration time over compute time on one network."""
    return [row for row in results if row["network"] == network and row["measure"] == OVER_COMPUTE]


KINDS = {"this package": COLOURS[0], "PyTorch": COLOURS[4], "Horovod": COLOURS[2]}


def kind_of(system: str) -> str:
    """Returns the library that a system belongs to."""
    return "PyTorch" if system in pieces.PYTORCH else "Horovod" if system == "Horovod" else "this package"


def draw(results: Sequence[Row], png: Path) -> None:
    """Plots the median and range of each system's iteration time over compute time, with one panel per network."""
    ratios = {row["network"]: row["send_over_compute"] for row in results}
    with plt.rc_context(STYLE):
        figure, axes = plt.subplots(1, len(ratios), figsize=(4.4 * len(ratios), 5.6), squeeze=False)
        for axis, (network, ratio) in zip(axes[0], ratios.items(), strict=True):
            draw_network(axis, sorted(of_measure(results, network), key=lambda row: -row["median"]))
            axis.set_title(f"Send / compute = {ratio:.2f}\n(ResNet-50's on {network})")
        handles = [Patch(color=colour, label=kind) for kind, colour in KINDS.items()]
        figure.supxlabel(
            "Iteration time / compute time (8 emulated hosts, 1 MiB model, sleep as compute; median and range)"
        )
        figure.legend(handles=handles, ncols=len(KINDS), loc="outside upper center")
        figure.savefig(png, dpi=120)
        plt.close(figure)


def draw_network(axis: Axes, rows: Sequence[Row]) -> None:
    """Draws one labelled bar per system."""
    medians = np.array([row["median"] for row in rows])
    spread = [medians - [row["min"] for row in rows], [row["max"] for row in rows] - medians]
    colours = [KINDS[kind_of(row["system"])] for row in rows]
    axis.barh(
        [row["system"] for row in rows],
        medians,
        xerr=spread,
        color=colours,
        error_kw={"linewidth": 0.8, "capsize": 2},
    )
    for place, row in enumerate(rows):
        axis.annotate(
            f"{row['median']:.2f}", (row["max"], place), (4, 0), textcoords="offset points", va="center"
        )
    axis.axvline(1.0, color="black", linewidth=1, linestyle=":")
    axis.set_xlim(0, 1.15 * max(row["max"] for row in rows))
    axis.grid(axis="y", visible=False)
