"""Relates the consensus distance early in training to the accuracy that is lost at the end.

    OMP_NUM_THREADS=1 python -m experiments.fashion_mnist.consensus_distance

It trains the first epoch of runs from other experiments, whose published results.csv has their final accuracies.
Finished runs are not repeated. It writes consensus_distance.csv, and a table and a plot of the same name.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import matplotlib

from experiments.harness import own_results
from experiments.harness.checkout import EXPERIMENTS
from experiments.harness.table_files import read_rows, write_rows, write_table

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.ticker import FixedLocator, NullLocator, StrMethodFormatter

from experiments.harness.experiment import read_plan, read_results
from experiments.harness.tables.point_labels import Named, name_points
from pushreduce.cli.sweep import sweep
from pushreduce.training.reporting.curves import COLOURS, STYLE
from pushreduce.training.reporting.intervals import half_width_95
from pushreduce.training.reporting.summary import read_summary
from pushreduce.training.reporting.view import CONSENSUS_DISTANCE_LIMIT

FOLDER = Path(__file__).resolve().parent
OPTIONS = "--epochs 1 --evaluate-every-epochs 0.5"
BASELINE = "SGD-AR"
OF_ALGORITHMS = ["LASGD(1)", "SGP", "OSGP(1)", "Local SGD(8)"]
RUNS = (  # The experiment, its group, the variants, and their label in the plot.
    ("fashion_mnist/algorithms", "8 workers, iid", [*OF_ALGORITHMS, "EASGD(4), synchronous"], "8 workers"),
    ("fashion_mnist/algorithms", "8 workers, skewed", OF_ALGORITHMS, "8 workers, skewed data"),
    ("fashion_mnist/many_workers", "", ["LASGD", "LASGD, gradient point 0.65"], "32 workers"),
    ("lasgd_paper/accuracy", "32 nodes", ["SGP, equation 6"], "32 workers"),
)

NAMES = {
    "SGP, equation 6": "OSGP(1)",
    "LASGD": "LASGD(1)",
    "LASGD, gradient point 0.65": "LASGD(1), point 0.65",
}
"""The usual names of the variants with 32 workers, whose experiments name them differently."""


@dataclass(frozen=True)
class Row:
    """The consensus distance of a one-epoch run with seed 0, and the paired top-1 difference of the full runs."""

    workers: str
    variant: str
    updates_apart: float
    """The consensus distance after one epoch, in updates of the mean model."""
    points: float
    half_width: float
    """The half-width of the 95 % interval of `points`."""
    seeds: int


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    files = [f"consensus_distance.{end}" for end in ("csv", "md", "png")]
    with own_results.beside(FOLDER, files, publish=arguments.publish) as folder:
        rows = [row for of_group in RUNS for row in measure(*of_group)]
        write_rows(folder / "consensus_distance.csv", map(vars, rows))
        report(folder)


def report(folder: Path) -> None:
    """Writes the table and the plot from the stored distances."""
    types = (str, str, float, float, float, int)
    rows = [
        Row(*(convert(text) for convert, text in zip(types, row.values(), strict=True)))
        for row in read_rows(folder / "consensus_distance.csv")
    ]
    write_table(folder / "consensus_distance.md", table(rows))
    draw(rows, folder / "consensus_distance.png")


def measure(experiment: str, group: str, variants: Sequence[str], workers: str) -> Iterator[Row]:
    """Trains the runs that are missing, and yields one row per variant."""
    folder = EXPERIMENTS / experiment
    plan, results = read_plan(folder), read_results(folder)
    output = own_results.folder_of(FOLDER) / "consensus_distance" / experiment.replace("/", "-")
    runs = [
        replace(run, folder=output, options=(*run.options, *OPTIONS.split()))
        for run in plan.choose([group], variants, [0])
    ]
    shortened = replace(plan, runs=runs, folder=output)
    sweep(shortened, runs, num_jobs=1, replaces_changed=False, report=lambda *_: None)
    for run in runs:
        variant = run.variant
        differences = [
            float(row["top1_percent"]) - float(results[group, BASELINE, seed]["top1_percent"])
            for (of_group, name, seed), row in results.items()
            if (of_group, name) == (group, variant)
        ]
        yield Row(
            workers,
            NAMES.get(variant, variant) if workers == "32 workers" else variant,
            round(read_summary(run.path)["consensus_distance_updates"], 2),
            round(statistics.mean(differences), 2),
            round(half_width_95(differences), 2),
            len(differences),
        )


def table(rows: Sequence[Row]) -> str:
    """Returns the Markdown table, sorted by consensus distance."""
    lines = [
        "| Workers | Variant | Consensus distance after one epoch (updates) "
        "| Final top-1 minus SGD-AR's (points) | Seeds |",
        "|---|---|---|---|---|",
    ]
    for row in sorted(rows, key=lambda row: row.updates_apart):
        points = f"{row.points:+.2f} ± {row.half_width:.2f}"
        lines += [f"| {row.workers} | {row.variant} | {row.updates_apart:.1f} | {points} | {row.seeds} |"]
    return "\n".join(lines) + "\n"


def draw(rows: Sequence[Row], png: Path) -> None:
    """Plots accuracy against consensus distance, with one colour per kind of cluster."""
    with plt.rc_context(STYLE):
        figure, axes = plt.subplots(figsize=(9, 5))
        named: list[Named] = []
        for colour, workers in zip(COLOURS, dict.fromkeys(row.workers for row in rows), strict=False):
            own = [row for row in rows if row.workers == workers]
            apart, points = [row.updates_apart for row in own], [row.points for row in own]
            axes.errorbar(
                apart, points, [row.half_width for row in own], fmt="o", color=colour, label=workers
            )
            named += [
                Named(row.variant, row.updates_apart, row.points, row.half_width, colour) for row in own
            ]
        axes.axhline(0, color="black", linewidth=0.8)
        axes.axvline(CONSENSUS_DISTANCE_LIMIT, color="black", linestyle=":", label="warning threshold")
        axes.set_xscale("log")
        axes.set_xlabel("Consensus distance after one epoch (in updates of the mean model)")
        axes.set_ylabel(f"Final top-1 minus {BASELINE}'s (points, with 95 % interval)")
        axes.xaxis.set_major_locator(FixedLocator([2, 3, 4, 5, 10, 20, 50]))
        axes.xaxis.set_minor_locator(NullLocator())
        axes.xaxis.set_major_formatter(StrMethodFormatter("{x:.0f}"))
        axes.set_xlim(2, 60)
        axes.legend(loc="lower right")
        name_points(axes, named)
        figure.savefig(png)
        plt.close(figure)


if __name__ == "__main__":
    main()
