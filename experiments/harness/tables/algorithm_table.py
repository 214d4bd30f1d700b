"""Prints the tables that compare the algorithms, from the registry and the stored results of the experiments.

    scripts/algorithms            prints the tables
    scripts/algorithms --write    also updates them in experiments/ and in the pages that show them, and
                                  updates the accuracies that `pushreduce plan` uses

The first table has the measured accuracy and speed of each variant. The others have each algorithm's traffic, memory,
sensitivity to stragglers and invariant, as its spec declares them.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from experiments.harness.checkout import EXPERIMENTS, ROOT
from experiments.harness.readme_tables import documents, insert_table
from experiments.harness.table_files import markdown_table, read_rows
from experiments.harness.tables.measured_accuracies import measured_accuracies
from pushreduce import algorithms
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.research.simulation import accuracy

ACCURACY, GROUPS = "fashion_mnist/algorithms/results.csv", ("8 workers, iid", "8 workers, skewed")
"""Accuracy on a simulated cluster, paired by seed."""
SPEED, NETWORKS = "speed/networks/emulated.csv", ("1 Gbit/s", "10 Gbit/s")
"""Iteration times on 8 emulated hosts, paired by round."""
CHOICE_HEADINGS = (
    "`--algorithm`",
    "Variant",
    "Top-1 change, IID¹",
    "Top-1 change, non-IID¹",
    "Iteration time, slow link²",
    "Iteration time, fast link²",
)
CHOICE_NOTES = (
    "¹ Percentage points relative to SGD-AR (all-reduce SGD), averaged over 3 to 5 paired seeds. A perceptron with one "
    "hidden layer was trained on Fashion-MNIST for 3 epochs by 8 simulated workers. Non-IID shards follow "
    "Dirichlet(0.1). The intervals and the options of each variant are in "
    f"`experiments/{Path(ACCURACY).parent}`.\n\n"
    "² Relative to SGD-AR, so lower is faster, as the median of 3 rounds on 8 emulated hosts. This is a separate "
    "experiment with a 1 MiB model and `sleep` as compute. Sending the model takes 2.75 times the compute time of a "
    "step on the slow link and 0.28 times on the fast link, as it would for ResNet-50 on 1 and 10 Gbit/s. "
    f"See `experiments/{Path(SPEED).parent}`.\n\n"
    "A dash means that the value was not measured. Variants without any value are left out."
)
COST_HEADINGS = ("`--algorithm`", "Name", "Traffic¹", "Extra memory²", "Effect of a straggler³")
COST_NOTES = (
    "¹ Bytes sent per step and host, in model sizes, with default settings.\n\n"
    "² Memory beyond the model, gradients and optimizer state, in model sizes, with default settings.\n\n"
    "³ During training steps. At a checkpoint, all workers wait for several of the straggler's steps."
)
_PROPERTY_HEADINGS = ("`--algorithm`", "Payload", "Invariant", "When to choose it")

Row = Mapping[str, str]
_Measured = Mapping[tuple[str, str, str], float]
"""Values by variant, condition (group or network) and repetition (seed or round)."""


def choice_table(experiments: Path) -> str:
    """Returns a Markdown table with the measured accuracy and speed of each variant, in the registry's order.

    Args:
        experiments: the experiments/ directory.
    """
    baseline = next(spec for spec in algorithms.specs().values() if spec.is_baseline).title
    accuracies = read_rows(experiments / ACCURACY)
    top1 = {(row["variant"], row["group"], row["seed"]): float(row["top1_percent"]) for row in accuracies}
    milliseconds = {
        (row["algorithm"], row["network"], row["block"]): float(row["iteration_ms"])
        for row in read_rows(experiments / SPEED)
    }
    rows = []
    for spec in algorithms.specs().values():
        for variant in _variants(spec, accuracies):
            cells = [_accuracy(_paired(top1, variant, baseline, group)) for group in GROUPS]
            cells += [_speed(_paired(milliseconds, variant, baseline, network)) for network in NETWORKS]
            if set(cells) != {"-"}:
                rows.append([f"`{spec.name}`", variant, *cells])
    return f"{markdown_table(CHOICE_HEADINGS, rows)}\n{CHOICE_NOTES}\n"


def cost_table() -> str:
    """Returns two Markdown tables with the costs and the properties that each algorithm's spec declares."""
    specs = algorithms.specs().values()
    costs = [
        [
            f"`{spec.name}`",
            spec.title,
            f"{spec.traffic_model_sizes:g}",
            f"{spec.memory_model_sizes(spec.settings() if spec.settings else None):g}",
            spec.straggler,
        ]
        for spec in specs
    ]
    properties = [
        [f"`{spec.name}`", spec.payload_description, spec.exact, spec.choose_when] for spec in specs
    ]
    return f"{markdown_table(COST_HEADINGS, costs)}\n{COST_NOTES}\n\n{markdown_table(_PROPERTY_HEADINGS, properties)}"


def _variants(spec: AlgorithmSpec, accuracies: Sequence[Row]) -> list[str]:
    """Returns the algorithm's variants that the accuracy experiment trained or the planner knows."""
    trained = {row["variant"] for row in accuracies if row["algorithm"] == spec.name}
    planned = {variant.name for variant in algorithms.load(spec.cost_model)} if spec.cost_model else set()
    return sorted(trained | planned, key=lambda name: (name.casefold(), name))


def _accuracy(pairs: Sequence[tuple[float, float]]) -> str:
    return f"{statistics.mean(own - other for own, other in pairs):+.2f}" if pairs else "-"


def _speed(pairs: Sequence[tuple[float, float]]) -> str:
    return f"{statistics.median(own / other for own, other in pairs):.2f}" if pairs else "-"


def _paired(measured: _Measured, variant: str, baseline: str, where: str) -> list[tuple[float, float]]:
    """Returns the variant's and the baseline's value for each repetition under the condition `where`."""
    return [
        (value, measured[baseline, where, number])
        for (name, place, number), value in measured.items()
        if (name, place) == (variant, where)
    ]


def main() -> None:
    """Prints the tables, and stores them if --write is given."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--write", action="store_true", help="update the tables in the repository")
    if parser.parse_args().write:
        write_tables()
    print(choice_table(EXPERIMENTS), cost_table(), sep="\n", end="")


def write_tables() -> None:
    """Updates the stored tables, their copies in the pages and the planner's accuracies."""
    for name, text in (
        ("algorithms.md", choice_table(EXPERIMENTS)),
        ("costs_of_algorithms.md", cost_table()),
    ):
        (EXPERIMENTS / name).write_text(text)
        for page in documents(ROOT):
            insert_table(page, EXPERIMENTS / name)
    Path(accuracy.__file__).with_name(accuracy.FILE).write_text(measured_accuracies(EXPERIMENTS))


if __name__ == "__main__":
    main()
