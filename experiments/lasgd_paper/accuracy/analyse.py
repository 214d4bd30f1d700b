"""Draws the published counterparts of the LASGD paper's tables 1 and 3 and figures 4 and 5 again. It trains nothing.

    python -m experiments.lasgd_paper.accuracy.analyse

From longer/results.csv it writes the accuracies after 90 epochs, and what each method loses against SGD-AR.
From half_batch/results.csv it writes table 3.
From results.csv it writes the table after 9 epochs, and from curves.csv it draws figure_paper.png.
It also copies the tables into the pages that show them. README.md has the commands that compute the results.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

import matplotlib
import numpy as np

from experiments.harness.experiment import read_results
from experiments.harness.readme_tables import copy_tables
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.lasgd_paper.accuracy.hours import predicted_hours
from experiments.lasgd_paper.times import paper
from pushreduce.sweep.plan import Run
from pushreduce.sweep.results import FINISHED, status_of

matplotlib.use("Agg")

import matplotlib.pyplot as plt

from pushreduce.training.reporting.curves import use_logarithmic_scale
from pushreduce.training.reporting.intervals import format_interval
from pushreduce.training.reporting.metrics import read_records
from pushreduce.training.reporting.pooling import merged, pooled_records

FOLDER = Path(__file__).resolve().parent

NODES = (8, 16, 32)
BASELINE = "SGD-AR"
VARIANT_OF_METHOD = {"SGD-AR": "SGD-AR", "SGP": "SGP, authors", "LASGD": "LASGD", "WLASGD": "WLASGD"}
"""The variant of runs.yaml that stands for each of the paper's methods."""
COLOURS = {"SGD-AR": "#0072B2", "SGP": "#D55E00", "LASGD": "#009E73", "WLASGD": "#CC79A7"}
PAPER = {
    (row.num_hosts, row.method): row
    for row in paper.read_rows(FOLDER.parent / "lasgd_results.csv")
    if row.table == 1
}
PAPERS_TABLE_3 = [row for row in paper.read_rows(FOLDER.parent / "lasgd_results.csv") if row.table == 3]
LEGEND = """\
Top-1 and the simulated minutes are those of a perceptron on Fashion-MNIST. The paper trained ResNet-50 on ImageNet.
Compare speeds by the hours, which are predicted for ResNet-50 on the same simulated cluster: the perceptron has almost
no gradient that SGD-AR could send during the backward pass. Brackets give 95 % intervals."""
RUN_COLUMNS = ("group", "variant", "seed")

Results = dict[tuple[str, str, int], dict[str, str]]


def main() -> None:
    report(FOLDER)
    longer = read_results(FOLDER / "longer")
    accuracies_file = FOLDER / "longer" / "table_1.md"
    accuracies_file.write_text(accuracies(longer))
    (FOLDER / "longer" / "losses.md").write_text(losses(longer))
    (FOLDER / "half_batch" / "table_3.md").write_text(table_3(read_results(FOLDER / "half_batch")))
    copy_tables()
    print(accuracies_file.read_text())


def report(folder: Path) -> None:
    """Writes table 1 and the figure from the rows and curves in a folder."""
    write_table(folder / "table_1.md", table_1(read_results(folder)))
    draw(read_rows(folder / "curves.csv"), folder / "figure_paper.png")


def table_1(results: Results) -> str:
    """Returns the Markdown table of accuracies and times, beside the paper's."""
    headings = ["Nodes", "Method", "Seeds", "Top-1 %", "Paper", "Minus SGD-AR", "Paper"]
    headings += ["Simulated minutes", "ResNet-50 hours, predicted", "Paper"]
    lines = []
    for nodes in NODES:
        for method, variant in VARIANT_OF_METHOD.items():
            top1 = by_seed(results, nodes, variant, "top1_percent")
            seconds = by_seed(results, nodes, variant, "wall_seconds")
            theirs = PAPER[nodes, method]
            cells = [nodes, method, len(top1), f"{statistics.mean(top1.values()):.1f}", theirs.top1_percent]
            if method == BASELINE:
                cells += ["", ""]
            else:
                cells += [
                    format_interval(differences(results, nodes, variant), 1),
                    papers_difference(nodes, method),
                ]
            cells += [f"{statistics.mean(seconds.values()) / 60:.1f}"]
            lines.append([*cells, f"{predicted_hours(theirs):.2f}", f"{theirs.hours:.2f}"])
    return markdown_table(headings, lines)


def accuracies(results: Results) -> str:
    """Returns the Markdown table of the mean top-1 accuracies, with the paper's in brackets."""
    lines = []
    for nodes in NODES:
        cells = []
        for method, variant in VARIANT_OF_METHOD.items():
            top1 = by_seed(results, nodes, variant, "top1_percent").values()
            cells.append(f"{statistics.mean(top1):.1f} ({PAPER[nodes, method].top1_percent})")
        lines.append([nodes, *cells])
    return markdown_table(["Nodes", *VARIANT_OF_METHOD], lines)


def losses(results: Results) -> str:
    """Returns the Markdown table of each method's top-1 accuracy minus SGD-AR's, with the paper's in brackets."""
    methods = [each for each in VARIANT_OF_METHOD if each != BASELINE]
    lines = []
    for nodes in NODES:
        cells = []
        for method in methods:
            paired = differences(results, nodes, VARIANT_OF_METHOD[method])
            cells.append(f"{statistics.mean(paired):+.1f} ({papers_difference(nodes, method)})")
        lines.append([nodes, *cells])
    return markdown_table(["Nodes", *(f"{each} minus {BASELINE}" for each in methods)], lines)


def table_3(results: Results) -> str:
    """Returns the Markdown table of the accuracies and speed-ups with half the batch, with the paper's in brackets."""
    (papers_baseline,) = (row for row in PAPERS_TABLE_3 if row.method == BASELINE)
    lines = []
    for theirs in PAPERS_TABLE_3:
        nodes = theirs.num_hosts
        name = f"{theirs.method}({theirs.tau_max})" if theirs.tau_max else theirs.method
        variant = VARIANT_OF_METHOD.get(name, name)
        top1 = statistics.mean(by_seed(results, nodes, variant, "top1_percent").values())
        cells = [name, f"{top1:.1f} ({theirs.top1_percent})"]
        if theirs is papers_baseline:
            cells += ["", ""]
        else:
            difference = statistics.mean(differences(results, nodes, variant))
            seconds = statistics.mean(by_seed(results, nodes, variant, "wall_seconds").values())
            baseline_seconds = statistics.mean(by_seed(results, nodes, BASELINE, "wall_seconds").values())
            cells += [f"{difference:+.1f} ({theirs.top1_percent - papers_baseline.top1_percent:+.1f})"]
            cells += [f"{baseline_seconds / seconds:.2f} ({papers_baseline.hours / theirs.hours:.2f})"]
        lines.append(cells)
    return markdown_table(["Method", "Top-1 %", f"Minus {BASELINE}", "Simulated speed-up"], lines)


def by_seed(results: Results, nodes: int, variant: str, column: str) -> dict[int, float]:
    return {
        key[2]: float(row[column]) for key, row in results.items() if key[:2] == (f"{nodes} nodes", variant)
    }


def differences(results: Results, nodes: int, variant: str) -> list[float]:
    """Returns the top-1 difference to the baseline for each seed that both have."""
    own = by_seed(results, nodes, variant, "top1_percent")
    baseline = by_seed(results, nodes, BASELINE, "top1_percent")
    return [own[seed] - baseline[seed] for seed in own if seed in baseline]


def papers_difference(nodes: int, method: str) -> str:
    return f"{PAPER[nodes, method].top1_percent - PAPER[nodes, BASELINE].top1_percent:.1f}"


def store_curves(runs: list[Run], folder: Path) -> None:
    """Writes the curves of the finished runs of table 1 into curves.csv, in place of earlier curves of those runs."""
    curves = []
    for run in runs:
        if run.variant in VARIANT_OF_METHOD.values() and status_of(run) == FINISHED:
            curves += read_curve(run.path, dict(zip(RUN_COLUMNS, map(str, run.key), strict=True)))
    replace_rows(folder / "curves.csv", curves, RUN_COLUMNS)


def read_curve(run: Path, key: dict[str, str]) -> list[dict[str, str]]:
    """Returns one row per evaluation, with the mean training loss of all workers since the previous one."""
    records = list(read_records(run / "metrics.rank0.jsonl"))
    evaluations = [record for record in records if record["kind"] == "evaluation"]
    pooled = pooled_records(records)
    losses = [
        merged([window for window in pooled if first < window["samples"] <= last])["loss"]
        for first, last in pairwise([0, *(evaluation["samples"] for evaluation in evaluations)])
    ]
    return [
        {
            **key,
            "epoch": f"{evaluation['epoch']:.3f}",
            "wall_seconds": f"{evaluation['wall_seconds']:.2f}",
            "training_loss": f"{loss:.5f}",
            "top1_percent": f"{evaluation['top1_percent']:.2f}",
        }
        for evaluation, loss in zip(evaluations, losses, strict=True)
    ]


def draw(curves: list[dict[str, str]], png: Path) -> None:
    """Plots training loss by epoch (figure 4), top-1 error by epoch, and training loss by time (figure 5)."""
    figure, axes = plt.subplots(3, len(NODES), figsize=(11, 9), sharey="row", layout="constrained")
    for nodes, (by_epoch, errors, by_time) in zip(NODES, axes.T, strict=True):
        for method, variant in VARIANT_OF_METHOD.items():
            of_seed = defaultdict(list)
            for row in curves:
                if (row["group"], row["variant"]) == (f"{nodes} nodes", variant):
                    of_seed[row["seed"]].append([row["epoch"], row["training_loss"], row["top1_percent"]])
            epochs, losses, top1 = np.array(list(of_seed.values()), dtype=float).T  # [evaluations, seeds]
            hours = epochs / epochs[-1] * predicted_hours(PAPER[nodes, method])
            label = f"{method} (n = {len(of_seed)})"
            for axis, x, y in (
                (by_epoch, epochs, losses),
                (errors, epochs, 100 - top1),
                (by_time, hours, losses),
            ):
                axis.plot(x.mean(1), y.mean(1), color=COLOURS[method], marker="o", ms=3, label=label)
                axis.fill_between(x.mean(1), y.min(1), y.max(1), color=COLOURS[method], alpha=0.15, lw=0)
        by_epoch.set(title=f"{nodes} nodes", xlabel="epoch")
        by_epoch.legend(frameon=False)
        errors.set_xlabel("epoch")
        by_time.set_xlabel("hours predicted for ResNet-50")
    for axis in axes.flat:
        axis.grid(alpha=0.3)
        axis.spines[["top", "right"]].set_visible(False)
    for axis in axes[::2, 0]:
        axis.set_ylabel("training loss")
        use_logarithmic_scale(axis)
        axis.yaxis.set_minor_formatter("{x:.1f}")
    axes[1, 0].set_ylabel("top-1 error (%)")
    figure.savefig(png, dpi=120)
    plt.close(figure)


if __name__ == "__main__":
    main()
