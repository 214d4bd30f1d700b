"""Trains the four methods of the LASGD paper for 90 epochs on 32 nodes, and draws its figures 4 and 5.

    python -m experiments.lasgd_paper.accuracy.learning_curves.figures --jobs 2

It writes curves.csv, with one row per method and epoch, and draws figures_4_and_5.png from that file alone.
You can stop and restart it.
"""

from __future__ import annotations

import statistics
import subprocess
from collections import defaultdict
from pathlib import Path

import matplotlib

from experiments.harness import experiment, own_results
from experiments.harness.checkout import ROOT
from experiments.harness.table_files import read_rows, write_rows
from experiments.lasgd_paper.accuracy.analyse import PAPER, VARIANT_OF_METHOD
from experiments.lasgd_paper.accuracy.hours import predicted_hours

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.ticker import LogLocator

from pushreduce.cli import sweep
from pushreduce.cli.entry import clean_exit, run
from pushreduce.research.training.reporting.curves import STYLE, use_logarithmic_scale
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.workloads.images.arrays import open_fashion_mnist
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

FOLDER = Path(__file__).resolve().parent
NUM_NODES = 32
COLOURS = {"SGD-AR": "#0072B2", "SGP": "#D55E00", "LASGD": "#009E73", "WLASGD": "#CC79A7"}


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    sweep.add_training_options(parser, num_jobs=1)
    arguments = parser.parse_args()
    files = ["results.csv", "results.md", "differences.png", "curves.csv", "figures_4_and_5.png"]
    with clean_exit("error"), own_results.beside(FOLDER, files, publish=arguments.publish) as folder:
        fetch_data()
        plan = experiment.read_plan(FOLDER)
        experiment.compute(plan, plan.runs, arguments)
        path_of_variant = {trained.variant: trained.path for trained in plan.runs}
        rows = [
            {"method": method, **row}
            for method, variant in VARIANT_OF_METHOD.items()
            for row in read_epochs(path_of_variant[variant])
        ]
        write_rows(folder / "curves.csv", rows)
        report(folder)


def fetch_data() -> None:
    """Takes Fashion-MNIST from Debian's package, or else from its authors' server. Raises ValueError if both fail."""
    if subprocess.run([ROOT / "scripts" / "get_fashion_mnist.sh"], timeout=1800).returncode:
        print("Looking for Fashion-MNIST on this machine and on its authors' server instead", flush=True)
    open_fashion_mnist(DataSettings(dataset="fashion-mnist", download=True), ImageSettings(), 0)


def read_epochs(run_dir: Path) -> list[dict[str, str]]:
    """Returns one row per epoch, with the mean loss of the recorded ranks' steps and the time of the last one.

    The top-1 accuracy is empty unless the epoch ended with an evaluation.
    """
    losses: dict[int, list[float]] = defaultdict(list)
    end_seconds: dict[int, float] = defaultdict(float)
    top1_percent: dict[int, str] = {}
    for path in run_dir.glob("metrics.rank*.jsonl"):
        for record in read_records(path):
            if record["kind"] == "step":
                epoch = int(record["epoch"]) + 1
                losses[epoch].append(record["loss"])
                end_seconds[epoch] = max(end_seconds[epoch], record["wall_seconds"])
            elif record["kind"] == "evaluation":
                top1_percent[round(record["epoch"])] = f"{record['top1_percent']:.2f}"
    last_epoch = max(top1_percent)
    return [
        {
            "epoch": str(epoch),
            "wall_seconds": f"{end_seconds[epoch]:.1f}",
            "training_loss": f"{statistics.fmean(losses[epoch]):.4f}",
            "top1_percent": top1_percent.get(epoch, ""),
        }
        for epoch in range(1, last_epoch + 1)
    ]


def report(folder: Path) -> None:
    """Draws the figure from the curves in a folder."""
    curves = read_rows(folder / "curves.csv")
    with plt.rc_context(STYLE):
        figure, ((by_epoch, errors), (by_hours, by_minutes)) = plt.subplots(2, 2, figsize=(9, 6.5))
        for method, colour in COLOURS.items():
            rows = [row for row in curves if row["method"] == method]
            epochs = [int(row["epoch"]) for row in rows]
            losses = [float(row["training_loss"]) for row in rows]
            hours_per_epoch = predicted_hours(PAPER[NUM_NODES, method]) / epochs[-1]
            by_epoch.plot(epochs, losses, color=colour, label=method)
            by_hours.plot([epoch * hours_per_epoch for epoch in epochs], losses, color=colour)
            by_minutes.plot([float(row["wall_seconds"]) / 60 for row in rows], losses, color=colour)
            evaluated = [row for row in rows if row["top1_percent"]]
            evaluated_epochs = [int(row["epoch"]) for row in evaluated]
            error_percent = [100 - float(row["top1_percent"]) for row in evaluated]
            errors.plot(evaluated_epochs, error_percent, color=colour, marker="o", markersize=3)
        by_epoch.set(title="Figure 4: by epoch", xlabel="epoch")
        by_epoch.legend(title=f"{NUM_NODES} nodes, one seed")
        errors.set(title="The mean model on held-out images", xlabel="epoch", ylabel="top-1 error (%)")
        by_hours.set(title="Figure 5: by the time predicted for ResNet-50", xlabel="hours")
        by_minutes.set(title="Figure 5: by the perceptron's simulated time", xlabel="minutes")
        for axes in (by_epoch, by_hours, by_minutes):
            axes.set_ylabel("training loss")
            use_logarithmic_scale(axes)
            axes.yaxis.set_minor_locator(LogLocator(subs=(2, 3, 5, 7)))
            axes.yaxis.set_minor_formatter("{x:g}")
        figure.savefig(folder / "figures_4_and_5.png", dpi=130)
        plt.close(figure)


if __name__ == "__main__":
    run(main)
