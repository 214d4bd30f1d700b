"""The tables of algorithms, from the catalogue and from what experiments have measured: `scripts/algorithms`.

One is to choose by, in the README; the other has memory, stragglers and what is exact, in `docs/algorithms.md`. Owns
which experiments the measured columns come from. What an algorithm is, its room says.

    scripts/algorithms      prints both; --write: renews them in experiments/ and where they are shown, and what
                            scripts/plan knows of accuracy
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from experiments.harness.experiment import read_rows
from experiments.harness.readme_tables import documents, insert_table
from experiments.tables.choice_plot import draw_choice
from experiments.tables.measured_accuracies import measured_accuracies
from pushreduce import algorithms
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.simulation import accuracy

ROOT = Path(__file__).resolve().parents[2]
ACCURACY, GROUPS = "fashion_mnist/algorithms/results.csv", ("8 workers, iid", "8 workers, skewed")
"""Paired by seed, on a simulated cluster."""
SPEED, NETWORKS = "speed/networks/emulated.csv", ("1 Gbit/s", "10 Gbit/s")
"""Paired by round, on 8 emulated hosts."""
CHOICE_HEADINGS = (
    "`--algorithm`",
    "what a worker sends",
    "bytes a step and host, in model sizes",
    "top-1 minus {baseline}'s, data alike / skewed¹",
    "an iteration over {baseline}'s, 1 / 10 Gbit/s²",
    "choose it when",
)
CHOICE_NOTES = (
    "¹ points, Fashion-MNIST, 3 epochs, 8 workers, "
    f"[simulated, mean of 3 to 5 seeds](experiments/{Path(ACCURACY).parent}); "
    "² of ResNet-50 on 8 hosts, by what sending the model takes of a step's computation, "
    f"[emulated, median](experiments/{Path(SPEED).parent})."
)
COST_HEADINGS = ("`--algorithm`", "memory¹", "a straggler costs the others²", "what is exact")
COST_NOTES = (
    "¹ beside model, gradients and optimizer, in model sizes, with default settings; "
    "² in their steps: at an evaluation or checkpoint all wait for it, for several of its own."
)

Row = Mapping[str, str]


def choice_table(experiments: Path) -> str:
    """Markdown: a row an algorithm, in the catalogue's order: what it sends, what was measured, when to take it.

    Args:
        experiments: the folder of that name; notes link to it from the folder that it is in.
    """
    baseline = next(spec for spec in algorithms.specs().values() if spec.is_baseline)
    accuracies, speeds = (read_rows(experiments / name) for name in (ACCURACY, SPEED))
    rows = [
        [
            _name(spec),
            spec.payload_description,
            f"{spec.traffic_model_sizes:g}",
            "0" if spec.is_baseline else _accuracy(spec, baseline, accuracies),
            "1" if spec.is_baseline else _speed(spec, baseline, speeds),
            spec.choose_when,
        ]
        for spec in algorithms.specs().values()
    ]
    headings = [heading.format(baseline=baseline.title) for heading in CHOICE_HEADINGS]
    return f"{_table(headings, rows)}\n{CHOICE_NOTES}\n"


def cost_table() -> str:
    """Markdown: what each algorithm takes of memory and of the others' time beside a slow worker; what is exact."""
    rows = [
        [
            _name(spec),
            f"{spec.memory_model_sizes(spec.settings() if spec.settings else None):g}",
            spec.straggler,
            spec.exact,
        ]
        for spec in algorithms.specs().values()
    ]
    return f"{_table(COST_HEADINGS, rows)}\n{COST_NOTES}\n"


def _name(spec: AlgorithmSpec) -> str:
    return f"`{spec.name}`: {spec.title}"


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    first, *others = (f"| {' | '.join(cells)} |\n" for cells in (headings, *rows))
    return "".join([first, "|" + "---|" * len(headings) + "\n", *others])


def _accuracy(spec: AlgorithmSpec, baseline: AlgorithmSpec, rows: Sequence[Row]) -> str:
    """The mean differences to the baseline of every variant in every group; a dash where none was measured."""
    top1 = {(row["variant"], row["group"], row["seed"]): float(row["top1_percent"]) for row in rows}
    cells = []
    for variant in dict.fromkeys(row["variant"] for row in rows if row["algorithm"] == spec.name):
        means = []
        for group in GROUPS:
            differences = [own - other for own, other in _paired(top1, variant, baseline, group)]
            means.append(f"{statistics.mean(differences):+.2f}" if differences else "-")
        cells.append(f"{variant} {' / '.join(means)}")
    return ", ".join(cells) or "-"


def _speed(spec: AlgorithmSpec, baseline: AlgorithmSpec, rows: Sequence[Row]) -> str:
    """The median ratio to the baseline of every variant that `scripts/plan` knows, on every network."""
    milliseconds = {
        (row["algorithm"], row["network"], row["block"]): float(row["iteration_ms"]) for row in rows
    }
    cells = []
    for variant in algorithms.load(spec.cost_model) if spec.cost_model else ():
        medians = []
        for network in NETWORKS:
            ratios = [own / other for own, other in _paired(milliseconds, variant.name, baseline, network)]
            medians += [f"{statistics.median(ratios):.2f}"] if ratios else []
        cells += [f"{variant.name} {' / '.join(medians)}"] if medians else []
    return ", ".join(cells) or "-"


def _paired(
    measured: Mapping[tuple[str, str, str], float], variant: str, baseline: AlgorithmSpec, where: str
) -> list[tuple[float, float]]:
    """The variant's and the baseline's value, of each time that it was `measured` (variant, where, which time)."""
    return [
        (value, measured[baseline.title, where, number])
        for (name, place, number), value in measured.items()
        if (name, place) == (variant, where)
    ]


def main() -> None:
    """Command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--write", action="store_true", help="renew the tables in the repository")
    arguments = parser.parse_args()
    experiments = ROOT / "experiments"
    texts = {"algorithms.md": choice_table(experiments), "costs_of_algorithms.md": cost_table()}
    if arguments.write:
        for name, text in texts.items():
            (experiments / name).write_text(text)
            for page in documents(ROOT):
                insert_table(page, experiments / name)
        draw_choice(experiments, experiments / "algorithms.png")
        Path(accuracy.__file__).with_name(accuracy.FILE).write_text(measured_accuracies(experiments))
    print("\n".join(texts.values()), end="")
