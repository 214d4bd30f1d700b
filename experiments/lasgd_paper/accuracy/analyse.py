"""Analyses how much accuracy each algorithm loses, and whether the loss grows with the number of nodes.

    python -m experiments.lasgd_paper.accuracy.analyse

From results.csv it writes answers.md (paired differences with 95 % intervals), also into README.md. From curves.csv it
draws figure_paper.png, the counterpart of the paper's figures 4 and 5 (training loss by epoch and by time, averaged
over seeds). Curves that are missing from curves.csv are read from the runs, if those are on this machine.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from pathlib import Path

import matplotlib

from experiments.harness.checkout import ROOT
from experiments.harness.table_files import read_rows, write_rows, write_table

matplotlib.use("Agg")

import matplotlib.pyplot as plt

from pushreduce.training.reporting.curves import use_logarithmic_scale
from pushreduce.training.reporting.intervals import format_interval, half_width_95
from pushreduce.training.reporting.metrics import read_records

FOLDER = Path(__file__).resolve().parent

RUNS = ROOT / "runs" / "lasgd_paper-accuracy"
SMALL, LARGE = "8 nodes", "32 nodes"
COLOURS = {"SGD-AR": "#0072B2", "SGP": "#D55E00", "LASGD": "#009E73", "WLASGD": "#CC79A7"}
PAPER = {  # The paper's table 1: top-1 % of ResNet-50 on ImageNet.
    SMALL: {"SGD-AR": 76.2, "SGP": 75.8, "LASGD": 75.9, "WLASGD": 75.8},
    LARGE: {"SGD-AR": 76.0, "SGP": 74.4, "LASGD": 75.0, "WLASGD": 72.8},
}
CONTRASTS = (
    ("SGP", "SGD-AR"),
    ("LASGD", "SGD-AR"),
    ("WLASGD", "SGD-AR"),
    ("SGP", "LASGD"),
    ("WLASGD", "LASGD"),
    ("WLASGD", "SGP"),
)
CURVE_COLUMNS = ("group", "variant", "seed", "epoch", "wall_seconds", "training_loss", "top1_percent")

Top1 = dict[tuple[str, str, int], float]


def main() -> None:
    rows = read_rows(FOLDER / "results.csv")
    top1 = {(row["group"], row["variant"], int(row["seed"])): float(row["top1_percent"]) for row in rows}
    write_table(FOLDER / "answers.md", answers(top1))
    draw(update_curves(rows))
    print((FOLDER / "answers.md").read_text())


def answers(top1: Top1) -> str:
    """Returns the Markdown table of paired differences."""
    lines = [
        "| Top-1 difference (points) | Paper, 8 nodes | Measured, 8 nodes | Paper, 32 nodes | Measured, 32 nodes "
        "| Measured, 32 minus 8 nodes |",
        "|---|---|---|---|---|---|",
    ]
    for one, other in CONTRASTS:
        cells = [f"{one} - {other}"]
        by_group = {group: differences(top1, group, one, other) for group in (SMALL, LARGE)}
        for group in (SMALL, LARGE):
            cells += [
                f"{PAPER[group][one] - PAPER[group][other]:.1f}",
                verdict(list(by_group[group].values())),
            ]
        both = by_group[SMALL].keys() & by_group[LARGE].keys()
        cells += [verdict([by_group[LARGE][seed] - by_group[SMALL][seed] for seed in sorted(both)])]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def differences(top1: Top1, group: str, one: str, other: str) -> dict[int, float]:
    """Returns the top-1 difference for each seed that both variants have."""
    return {
        seed: value - top1[group, other, seed]
        for (its_group, variant, seed), value in top1.items()
        if (its_group, variant) == (group, one) and (group, other, seed) in top1
    }


def verdict(values: list[float]) -> str:
    if not values:
        return "-"
    resolved = abs(statistics.mean(values)) > half_width_95(values)
    return f"{format_interval(values)}, n = {len(values)}" + ("" if resolved else ", not significant")


def update_curves(rows: list[dict[str, str]]) -> list[dict[str, str]]:
    path = FOLDER / "curves.csv"
    curves = []
    if path.exists():
        curves = read_rows(path)
    known = {(row["group"], row["variant"], row["seed"]) for row in curves}
    for row in rows:
        key = row["group"], row["variant"], row["seed"]
        run = RUNS / "{}-{}-seed{}".format(*key).replace(" ", "-")
        if key not in known and run.is_dir():
            curves += read_curve(run, dict(zip(CURVE_COLUMNS[:3], key, strict=True)))
    write_rows(path, curves, CURVE_COLUMNS)
    return curves


def read_curve(run: Path, key: dict[str, str]) -> list[dict[str, str]]:
    """Returns one row per evaluation, with the mean training loss of all recorded ranks since the previous one."""
    evaluations = [r for r in read_records(run / "metrics.rank0.jsonl") if r["kind"] == "evaluation"]
    sums = [[0.0, 0] for _ in evaluations]
    for path in run.glob("metrics.rank*.jsonl"):
        index = 0
        for record in read_records(path):
            if record["kind"] == "evaluation":
                index += 1
            elif index < len(sums):
                sums[index][0] += record["loss"]
                sums[index][1] += 1
    return [
        {
            **key,
            "epoch": f"{evaluation['epoch']:.3f}",
            "wall_seconds": f"{evaluation['wall_seconds']:.2f}",
            "training_loss": f"{loss / number:.5f}",
            "top1_percent": f"{evaluation['top1_percent']:.2f}",
        }
        for evaluation, (loss, number) in zip(evaluations, sums, strict=True)
    ]


def draw(curves: list[dict[str, str]]) -> None:
    """Plots training loss by epoch (figure 4), top-1 error by epoch, and training loss by time (figure 5)."""
    figure, axes = plt.subplots(3, 2, figsize=(9, 9), sharey="row", layout="constrained")
    panels = (
        ("epoch", "training_loss", 1.0, "training loss"),
        ("epoch", "top1_percent", 1.0, "top-1 error (%)"),
        ("wall_seconds", "training_loss", 60.0, "training loss"),
    )
    for column, group in enumerate((SMALL, LARGE)):
        for variant, colour in COLOURS.items():
            by_seed = defaultdict(list)
            for row in curves:
                if (row["group"], row["variant"]) == (group, variant):
                    by_seed[row["seed"]].append(row)
            if not by_seed:
                continue
            for axis, (x, y, scale, _) in zip(axes[:, column], panels, strict=True):
                values = [
                    [100 - float(row[y]) if y == "top1_percent" else float(row[y]) for row in rows]
                    for rows in zip(*by_seed.values(), strict=True)
                ]
                at = [
                    statistics.mean(float(row[x]) for row in rows) / scale
                    for rows in zip(*by_seed.values(), strict=True)
                ]
                label = f"{variant} (n = {len(by_seed)})"
                axis.plot(
                    at, [statistics.mean(v) for v in values], color=colour, marker="o", ms=3, label=label
                )
                axis.fill_between(
                    at, [min(v) for v in values], [max(v) for v in values], color=colour, alpha=0.15, lw=0
                )
        for axis, (x, _, _, label) in zip(axes[:, column], panels, strict=True):
            axis.set_xlabel("epoch" if x == "epoch" else "simulated time (min)")
            if label == "training loss":
                use_logarithmic_scale(axis)
            axis.grid(alpha=0.3)
            axis.spines[["top", "right"]].set_visible(False)
            if column == 0:
                axis.set_ylabel(label)
        axes[0, column].set_title(group)
        if axes[0, column].lines:
            axes[0, column].legend(frameon=False)
    figure.savefig(FOLDER / "figure_paper.png", dpi=150)


if __name__ == "__main__":
    main()
