"""From accuracy by epoch to time to a fixed accuracy, on every network, as a ratio to SGD-AR's.

    python experiments/time_to_accuracy/accuracy_times.py

Epochs until the mean model first has ACCURACY, times what an iteration takes on the network. The epochs come from
`scripts/experiment` (its runs, or curves.csv of earlier ones) and from torch_peers.csv; iterations from
experiments/speed/networks.

Writes curves.csv, times.csv, times.md (also into README.md) and times.png.
"""

from __future__ import annotations

import csv
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.axes import Axes
from matplotlib.patches import Patch

from experiments.harness.experiment import ROOT, Run, read_results
from experiments.harness.readme_tables import insert_table
from pushreduce.training.reporting.curves import COLOURS, STYLE
from pushreduce.training.reporting.metrics import read_records

FOLDER = Path(__file__).resolve().parent
MEASURED = FOLDER.parent / "speed" / "networks" / "results.csv"
ACCURACY = 80.0
CHANCE = 10.0
"""Top-1 % before the first step."""
BASELINE = "SGD-AR"
ONLY_ON = {"LASGD(5)": "1 Gbit/s"}
"""Its averages take five steps there and one or two elsewhere: it would need other epochs, which nobody has trained."""
CURVE_COLUMNS = ("variant", "seed", "epoch", "top1_percent")
TIME_COLUMNS = ("network", "system", "seed", "epochs", "iteration_ratio", "time_ratio")
KINDS = {"this package": COLOURS[0], "PyTorch": COLOURS[4]}

Curve = Sequence[tuple[float, float]]
"""(epoch, top-1 %) of every evaluation"""
Row = dict[str, Any]


def main() -> None:
    epochs = epochs_by_seed([*update_curves(), *read_csv(FOLDER / "torch_peers.csv")])
    rows = compare(epochs, read_csv(MEASURED))
    write_csv(FOLDER / "times.csv", TIME_COLUMNS, rows)
    (FOLDER / "times.md").write_text(table(rows))
    insert_table(FOLDER / "README.md", FOLDER / "times.md")
    draw(rows, FOLDER / "times.png")
    print(table(rows))


def epochs_to(accuracy: float, curve: Curve) -> float:
    """Until it is first reached, by a straight line from the evaluation before; infinite: it is not."""
    epoch_before, top1_before = 0.0, CHANCE
    for epoch, top1 in curve:
        if top1 >= accuracy:
            share = (accuracy - top1_before) / (top1 - top1_before)
            return epoch_before + share * (epoch - epoch_before)
        epoch_before, top1_before = epoch, top1
    return math.inf


def epochs_by_seed(rows: Iterable[Mapping[str, str]]) -> dict[str, dict[str, float]]:
    """Of every system, seed -> epochs."""
    curves: dict[str, dict[str, list[tuple[float, float]]]] = {}
    for row in rows:
        of_seed = curves.setdefault(row["variant"], {}).setdefault(row["seed"], [])
        of_seed.append((float(row["epoch"]), float(row["top1_percent"])))
    return {
        system: {seed: epochs_to(ACCURACY, curve) for seed, curve in of_seeds.items()}
        for system, of_seeds in curves.items()
    }


def update_curves() -> list[dict[str, str]]:
    """curves.csv, with the runs that are on this machine."""
    path = FOLDER / "curves.csv"
    rows: dict[tuple[str, int], list[dict[str, str]]] = {}
    for row in read_csv(path):
        rows.setdefault((row["variant"], int(row["seed"])), []).append(row)
    for group, variant, seed in read_results(FOLDER):
        run = Run(ROOT / "runs" / FOLDER.name, group, variant, seed).path
        if run.is_dir():
            rows[variant, seed] = [
                {
                    "variant": variant,
                    "seed": str(seed),
                    "epoch": f"{record['epoch']:.4f}",
                    "top1_percent": f"{record['top1_percent']:.2f}",
                }
                for record in read_records(run / "metrics.rank0.jsonl")
                if record["kind"] == "evaluation"
            ]
    curves = [row for key in sorted(rows) for row in rows[key]]
    write_csv(path, CURVE_COLUMNS, curves)
    return curves


def compare(epochs: Mapping[str, Mapping[str, float]], measured: Iterable[Mapping[str, str]]) -> list[Row]:
    """A row a seed of every system on every network; `time_ratio` is to the mean of SGD-AR's seeds.

    Not to the same seed's: epochs differ by chance, and hardly together.

    Args:
        epochs: of every system, by seed.
        measured: results.csv of experiments/speed/networks; what an iteration takes is in its medians.
    """
    reference = statistics.mean(epochs[BASELINE].values())
    return [
        {
            "network": row["network"],
            "system": row["system"],
            "seed": seed,
            "epochs": own,
            "iteration_ratio": float(row["median"]),
            "time_ratio": own * float(row["median"]) / reference,
        }
        for row in measured
        if row["measure"] == f"iteration / {BASELINE}'s"
        and ONLY_ON.get(row["system"], row["network"]) == row["network"]
        for seed, own in sorted(epochs.get(row["system"], {}).items())
    ]


def table(rows: Sequence[Row]) -> str:
    """A row a system, the fastest on the first network first: mean, range and number of seeds."""
    times: dict[str, dict[str, list[float]]] = {}  # by system and network
    for row in rows:
        times.setdefault(row["system"], {}).setdefault(row["network"], []).append(row["time_ratio"])
    epochs = {(row["system"], row["seed"]): row["epochs"] for row in rows}
    networks = list(dict.fromkeys(row["network"] for row in rows))
    headings = [*(f"time, {network}" for network in networks), "epochs", "seeds"]
    lines = [f"| | {' | '.join(headings)} |", "|---|" + "---|" * len(headings)]
    for system in sorted(times, key=lambda system: statistics.mean(times[system][networks[0]])):
        cells = [show(times[system].get(network, ())) for network in networks]
        own = [value for (name, _), value in epochs.items() if name == system]
        lines.append(f"| {system} | {' | '.join([*cells, show(own), str(len(own))])} |")
    return "\n".join(lines) + "\n"


def show(values: Sequence[float]) -> str:
    """Mean and range; who does not get there with every seed has none."""
    if not values:
        return "-"
    if math.isinf(max(values)):
        return "not reached"
    return f"{statistics.mean(values):.2f} ({min(values):.2f} … {max(values):.2f})"


def draw(rows: Sequence[Row], png: Path) -> None:
    """A panel a network: how long every system takes, the fastest on top; mean and seeds."""
    networks = list(dict.fromkeys(row["network"] for row in rows))
    with plt.rc_context(STYLE):
        figure, axes = plt.subplots(1, len(networks), figsize=(4 * len(networks), 4.8), squeeze=False)
        for axis, network in zip(axes[0], networks, strict=True):
            draw_network(axis, [row for row in rows if row["network"] == network])
            axis.set_title(f"as ResNet-50 on {network}")
        handles = [Patch(color=colour, label=kind) for kind, colour in KINDS.items()]
        title = f"time until the mean model has {ACCURACY:.0f} % top-1"
        figure.legend(handles=handles, ncols=len(KINDS), loc="outside upper center", title=title)
        figure.savefig(png)
        plt.close(figure)


def draw_network(axis: Axes, rows: Sequence[Row]) -> None:
    """Bars with their numbers behind them; without a bar where a seed does not get there."""
    times = defaultdict(list)
    for row in rows:
        times[row["system"]].append(row["time_ratio"])
    systems = sorted(times, key=lambda system: -statistics.mean(times[system]))
    longest = max(row["time_ratio"] for row in rows if math.isfinite(row["time_ratio"]))
    for place, system in enumerate(systems):
        mean = statistics.mean(times[system])
        end, text = 0.0, "not reached"
        if math.isfinite(mean):
            kind = "PyTorch" if "DDP" in system or "PyTorch" in system else "this package"
            axis.barh(place, mean, color=KINDS[kind])
            axis.plot(times[system], [place] * len(times[system]), "o", color="black", markersize=2.5)
            end, text = max(times[system]), f"{mean:.2f}"
        box = {"color": "white", "pad": 0.5}
        axis.annotate(text, (end, place), (5, 0), textcoords="offset points", va="center", bbox=box)
    axis.axvline(1.0, color="black", linewidth=1, linestyle=":")
    axis.set_yticks(range(len(systems)), systems)
    axis.set_ylim(-0.6, len(systems) - 0.4)
    axis.set_xlim(0, 1.2 * longest)
    axis.set_xlabel(f"time / {BASELINE}'s (dots: seeds)")
    axis.grid(axis="y", visible=False)


def read_csv(path: Path) -> list[dict[str, str]]:
    """Its rows; none where there is no file yet."""
    if not path.exists():
        return []
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def write_csv(path: Path, columns: Sequence[str], rows: Iterable[Mapping[str, Any]]) -> None:
    """Numbers with four decimals."""
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, columns, lineterminator="\n")
        writer.writeheader()
        for row in rows:
            writer.writerow(
                {key: f"{row[key]:.4f}" if isinstance(row[key], float) else row[key] for key in columns}
            )


if __name__ == "__main__":
    main()
