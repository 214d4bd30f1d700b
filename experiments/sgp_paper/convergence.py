"""Measures how SGP's gradient and consensus distance change with the steps and the nodes, beside SGD-AR's.

    OMP_NUM_THREADS=1 python -m experiments.sgp_paper.convergence

It writes results.csv, results.md and figure.png. You can stop and restart it, and finished runs are not repeated.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path

import matplotlib
import numpy as np
from numpy.typing import NDArray

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.sgp_paper.problem import BASELINE, DELAY_OF_METHOD, measure

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.axes import Axes

from pushreduce.communication.runtime.environment import find_commit
from pushreduce.research.training.reporting.curves import COLOURS, STYLE
from pushreduce.research.training.reporting.intervals import format_interval

FOLDER = Path(__file__).resolve().parent
SEEDS = range(5)
RUN_COLUMNS = ("method", "num_nodes", "num_steps", "seed")

Results = dict[tuple[str, int, int, int], dict[str, str]]


@dataclass(frozen=True)
class Sweep:
    """Runs that differ either in their number of nodes or in their number of steps."""

    varied: str
    title: str
    nodes_and_steps: tuple[tuple[int, int], ...]

    @property
    def counts(self) -> list[int]:
        """The values of the number that varies."""
        return [nodes if self.varied == "nodes" else steps for nodes, steps in self.nodes_and_steps]


SWEEPS = (
    Sweep("steps", "8 nodes", tuple((8, steps) for steps in (32, 128, 512, 2048))),
    Sweep("nodes", "512 steps", tuple((nodes, 512) for nodes in (4, 8, 16, 32))),
)


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    files = ["results.csv", "results.md", "figure.png"]
    with own_results.beside(FOLDER, files, publish=arguments.publish) as folder:
        measure_missing(folder)
        report(folder)


def measure_missing(folder: Path) -> None:
    """Adds the runs that results.csv lacks."""
    finished = read_results(folder)
    commit = find_commit()
    sizes = sorted({size for sweep in SWEEPS for size in sweep.nodes_and_steps})
    for seed, (num_nodes, num_steps), method in product(SEEDS, sizes, DELAY_OF_METHOD):
        run = (method, num_nodes, num_steps, seed)
        if run not in finished:
            print(f"seed {seed}: {method}, {num_nodes} nodes, {num_steps} steps", flush=True)
            row = {**dict(zip(RUN_COLUMNS, run, strict=True)), **asdict(measure(*run)), "commit": commit}
            replace_rows(folder / "results.csv", [row], RUN_COLUMNS)


def read_results(folder: Path) -> Results:
    """Returns the rows of results.csv by method, nodes, steps and seed."""
    path = folder / "results.csv"
    rows = read_rows(path) if path.exists() else []
    return {
        (row["method"], int(row["num_nodes"]), int(row["num_steps"]), int(row["seed"])): row for row in rows
    }


def report(folder: Path) -> None:
    """Writes the table and the plot from the rows in a folder."""
    results = read_results(folder)
    write_table(folder / "results.md", table(results))
    draw(results, folder / "figure.png")


def values_of(results: Results, method: str, sweep: Sweep, column: str) -> NDArray[np.float64]:
    """Returns one column of a method's runs as an array [runs of the sweep, seeds]."""
    return np.array(
        [
            [float(results[method, nodes, steps, seed][column]) for seed in SEEDS]
            for nodes, steps in sweep.nodes_and_steps
        ]
    )


def exponents(sweep: Sweep, values: NDArray[np.float64]) -> list[float]:
    """Fits a power of the sweep's counts to each seed's values, and returns the exponents."""
    slopes, _ = np.polyfit(np.log(sweep.counts), np.log(values), deg=1)
    return list(slopes)


def table(results: Results) -> str:
    """Returns the Markdown table of the exponents, and of the gradient relative to SGD-AR's at each sweep's end."""
    headings = ["Varied", "Method", "Exponent of the squared gradient"]
    headings += ["Squared gradient over SGD-AR's, in the largest run", "Exponent of the squared distance"]
    lines = []
    for sweep, method in product(SWEEPS, DELAY_OF_METHOD):
        gradients = values_of(results, method, sweep, "squared_gradient")
        cells = [f"{sweep.counts[0]} to {sweep.counts[-1]} {sweep.varied}", method]
        cells += [format_interval(exponents(sweep, gradients))]
        if method == BASELINE:
            cells += ["", ""]
        else:
            ratios = gradients / values_of(results, BASELINE, sweep, "squared_gradient")
            distances = values_of(results, method, sweep, "squared_distance")
            cells += [format_interval(list(ratios[-1])), format_interval(exponents(sweep, distances))]
        lines.append(cells)
    return markdown_table(headings, lines)


def draw(results: Results, png: Path) -> None:
    """Plots the squared gradient above the squared distance, with one column per sweep."""
    with plt.rc_context(STYLE):
        figure, axes = plt.subplots(2, len(SWEEPS), figsize=(9, 6.5), sharex="col", sharey="row")
        for sweep, (gradient_axes, distance_axes) in zip(SWEEPS, axes.T, strict=True):
            _draw_methods(gradient_axes, results, sweep, "squared_gradient")
            _draw_rate_of_sgd(gradient_axes, results, sweep)
            _draw_methods(distance_axes, results, sweep, "squared_distance")
            gradient_axes.set_title(sweep.title)
            distance_axes.set_xlabel(sweep.varied)
            distance_axes.set_xticks(sweep.counts, [str(count) for count in sweep.counts])
            distance_axes.set_xticks([], minor=True)
        axes[0, 0].set_ylabel("mean squared gradient")
        axes[1, 0].set_ylabel("mean squared consensus distance")
        axes[0, 0].set_yticks([5e-4, 1e-3, 2e-3, 4e-3], ["0.0005", "0.001", "0.002", "0.004"])
        axes[0, 0].legend(title=f"mean and range of {len(SEEDS)} seeds")
        figure.savefig(png, dpi=130)
        plt.close(figure)


def _draw_methods(axes: Axes, results: Results, sweep: Sweep, column: str) -> None:
    for method, colour, marker in zip(DELAY_OF_METHOD, COLOURS, "osx+", strict=False):
        values = values_of(results, method, sweep, column)
        if (method, column) != (BASELINE, "squared_distance"):  # That is 0, and the axis is logarithmic.
            means = values.mean(axis=1)
            axes.loglog(sweep.counts, means, color=colour, marker=marker, fillstyle="none", label=method)
            axes.fill_between(
                sweep.counts, values.min(axis=1), values.max(axis=1), color=colour, alpha=0.1, lw=0
            )


def _draw_rate_of_sgd(axes: Axes, results: Results, sweep: Sweep) -> None:
    """Draws a line that falls like 1 / sqrt(nodes x steps), through the mean of SGD-AR's largest run."""
    last = values_of(results, BASELINE, sweep, "squared_gradient")[-1].mean()
    counts = np.array(sweep.counts)
    axes.plot(
        counts, last * np.sqrt(counts[-1] / counts), color="black", linestyle=":", label="exponent -0.5"
    )


if __name__ == "__main__":
    main()
