"""From the blocks of `measure.py --networks` to its tables and figure.

Writes, beside blocks.jsonl: emulated.csv, a line a block; results.csv and results.md, what an iteration takes of every
system on every network; figure.png. An iteration is counted in computations of the rank that is slowest in its block.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import numpy as np
import pieces
from blocks import read
from matplotlib.axes import Axes
from matplotlib.patches import Patch
from tables import COLUMNS, send_ms, summarise, write_csv

from experiments.benchmark.pairs import describe
from experiments.harness.readme_tables import insert_table
from pushreduce.training.reporting.curves import COLOURS, STYLE

REFERENCE = "SGD-AR"
OVER_COMPUTE, OVER_REFERENCE = "iteration / compute", f"iteration / {REFERENCE}'s"
RESULT_COLUMNS = ("network", "send_over_compute", "system", "measure", "median", "min", "max", "n")
Row = Mapping[str, Any]


def write(folder: Path) -> None:
    """All of it, from `folder`/blocks.jsonl."""
    lines = read(folder / "blocks.jsonl")
    cores = next((line["machine"]["cores"] for line in lines if "machine" in line), 1)
    blocks = [{"network": line["network"], **summarise(line, cores)} for line in lines if "system" in line]
    write_csv(folder / "emulated.csv", ("network", *COLUMNS), blocks)
    results = list(compare(blocks))
    write_csv(folder / "results.csv", RESULT_COLUMNS, results)
    (folder / "results.md").write_text(table(results))
    insert_table(folder / "README.md", folder / "results.md")
    if results:
        draw(results, folder / "figure.png")


def compare(blocks: Iterable[Row]) -> Iterable[dict[str, Any]]:
    """The measures of every system on every network, the slowest first, from one ratio a round."""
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
    """In the README: a row a system, those that take the least on the slowest network first."""
    ratios = {row["network"]: row["send_over_compute"] for row in results}
    if not ratios:
        return "Not measured yet.\n"
    cells = {
        (row["network"], row["system"], row["measure"]): "{median:.2f} ({min:.2f} … {max:.2f})".format(**row)
        for row in results
    }
    columns = [(network, measure) for measure in (OVER_COMPUTE, OVER_REFERENCE) for network in ratios]
    headings = [f"{measure}, {ratios[network]:.2f}" for network, measure in columns]
    lines = [f"| sending the model / compute: | {' | '.join(headings)} |", "|---|" + "---|" * len(headings)]
    first = next(iter(ratios))
    for row in sorted(of_measure(results, first), key=lambda row: row["median"]):
        own = [cells.get((network, row["system"], measure), "") for network, measure in columns]
        lines.append(f"| {row['system']} | {' | '.join(own)} |")
    return "\n".join(lines) + "\n"


def of_measure(results: Iterable[Row], network: str) -> list[Row]:
    """Iterations in computations on one network."""
    return [row for row in results if row["network"] == network and row["measure"] == OVER_COMPUTE]


KINDS = {"this package": COLOURS[0], "PyTorch": COLOURS[4], "Horovod": COLOURS[2]}


def kind_of(system: str) -> str:
    """Whose it is."""
    return "PyTorch" if system in pieces.PYTORCH else "Horovod" if system == "Horovod" else "this package"


def draw(results: Sequence[Row], png: Path) -> None:
    """A panel a network: every system's iteration in computations, the fastest on top; median and range."""
    ratios = {row["network"]: row["send_over_compute"] for row in results}
    with plt.rc_context(STYLE):
        figure, axes = plt.subplots(1, len(ratios), figsize=(4.4 * len(ratios), 4.8), squeeze=False)
        for axis, (network, ratio) in zip(axes[0], ratios.items(), strict=True):
            draw_network(axis, sorted(of_measure(results, network), key=lambda row: -row["median"]))
            axis.set_title(f"{network}\n(sending / computing: {ratio:.2f})")
        handles = [Patch(color=colour, label=kind) for kind, colour in KINDS.items()]
        figure.supxlabel("iteration / computation (dotted: computation alone); networks as for ResNet-50")
        figure.legend(handles=handles, ncols=len(KINDS), loc="outside upper center")
        figure.savefig(png, dpi=120)
        plt.close(figure)


def draw_network(axis: Axes, rows: Sequence[Row]) -> None:
    """Bars with their numbers behind them."""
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
