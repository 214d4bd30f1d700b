"""How far apart workers may be before accuracy suffers: their distance early in training, and what is lost at its end.

    OMP_NUM_THREADS=1 python experiments/consensus_distance/measure.py

Trains an epoch of other experiments' runs, whose accuracies are in their results.csv. Finished runs are not repeated.
Writes results.csv, results.md (also into README.md) and figure.png.
"""

from __future__ import annotations

import csv
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.ticker import FixedLocator, NullLocator, StrMethodFormatter

from experiments.harness.experiment import ROOT, Run, read_plan, read_results, train
from experiments.harness.readme_tables import insert_table
from experiments.tables.point_labels import Named, name_points
from pushreduce.training.reporting.curves import COLOURS, STYLE
from pushreduce.training.reporting.intervals import half_width_95
from pushreduce.training.reporting.metrics import read_records
from pushreduce.training.reporting.view import FAR_APART

FOLDER = Path(__file__).resolve().parent
OPTIONS = "--epochs 1 --evaluate-every-epochs 0.5"
BASELINE = "SGD-AR"
OF_ALGORITHMS = ["LASGD(1)", "SGP", "OSGP(1)", "Local SGD(8)"]
RUNS = (  # experiment, its group, variants, what the picture calls them
    ("fashion_mnist/algorithms", "8 workers, iid", [*OF_ALGORITHMS, "EASGD(4), synchronous"], "8 workers"),
    ("fashion_mnist/algorithms", "8 workers, skewed", OF_ALGORITHMS, "8 workers, skewed data"),
    ("many_workers", "", ["LASGD", "LASGD, gradient point 0.65"], "32 workers"),
    ("lasgd_paper/accuracy", "32 nodes", ["SGP"], "32 workers"),
)

NAMES = {"SGP": "OSGP(1)", "LASGD": "LASGD(1)", "LASGD, gradient point 0.65": "LASGD(1), point 0.65"}
"""Of those with 32 workers, whose experiments call them otherwise."""


@dataclass(frozen=True)
class Row:
    """One run of an epoch, seed 0, and the paired differences of top-1 at the end of whole runs."""

    workers: str
    variant: str
    updates_apart: float
    """After an epoch."""
    points: float
    half_width: float
    """Of the 95 % interval."""
    seeds: int


def main() -> None:
    rows = [row for of_group in RUNS for row in measure(*of_group)]
    with (FOLDER / "results.csv").open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(Row.__dataclass_fields__)
        writer.writerows(vars(row).values() for row in rows)
    (FOLDER / "results.md").write_text(table(rows))
    insert_table(FOLDER / "README.md", FOLDER / "results.md")
    draw(rows, FOLDER / "figure.png")
    print(table(rows))


def measure(experiment: str, group: str, variants: Sequence[str], workers: str) -> Iterator[Row]:
    """Trains what has not been, and reads the rest."""
    folder = ROOT / "experiments" / experiment
    plan, results = read_plan(folder), read_results(folder)
    settings = plan["groups"][group]
    settings = {**settings, "options": f"{settings.get('options', '')} {OPTIONS}"}
    for variant in variants:
        run = Run(ROOT / "runs" / FOLDER.name / experiment.replace("/", "-"), group, variant, seed=0)
        if run.summary is None:
            train(folder, run, plan, settings)
        *_, last = (
            record
            for record in read_records(run.path / "metrics.rank0.jsonl")
            if record["kind"] == "evaluation"
        )
        differences = [
            float(row["top1_percent"]) - float(results[group, BASELINE, seed]["top1_percent"])
            for (of_group, name, seed), row in results.items()
            if (of_group, name) == (group, variant)
        ]
        yield Row(
            workers,
            NAMES.get(variant, variant) if workers == "32 workers" else variant,
            round(last["consensus_distance_updates"], 2),
            round(statistics.mean(differences), 2),
            round(half_width_95(differences), 2),
            len(differences),
        )


def table(rows: Sequence[Row]) -> str:
    """The closest first."""
    lines = [
        "| workers | variant | apart after an epoch, updates | top-1 less SGD-AR's at the end, points | seeds |",
        "|---|---|---|---|---|",
    ]
    for row in sorted(rows, key=lambda row: row.updates_apart):
        points = f"{row.points:+.2f} ± {row.half_width:.2f}"
        lines += [f"| {row.workers} | {row.variant} | {row.updates_apart:.1f} | {points} | {row.seeds} |"]
    return "\n".join(lines) + "\n"


def draw(rows: Sequence[Row], png: Path) -> None:
    """Accuracy against distance, a colour a kind of cluster."""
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
        axes.axvline(FAR_APART, color="black", linestyle=":", label="a run warns from here on")
        axes.set_xscale("log")
        axes.set_xlabel("distance of the workers from their mean after an epoch, in updates of it")
        axes.set_ylabel(f"top-1 less {BASELINE}'s at the end, points")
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
