"""Writes the published counterparts of the LASGD paper's tables 1 and 3 again. It trains nothing.

    python -m experiments.lasgd_paper.accuracy.analyse

From longer/results.csv it writes the accuracies after 90 epochs, and what each method loses against SGD-AR.
From half_batch/results.csv it writes table 3.
It also copies the tables into the pages that show them. README.md has the commands that compute the results.
"""

from __future__ import annotations

import statistics
from pathlib import Path

from experiments.harness.experiment import read_results
from experiments.harness.readme_tables import copy_tables
from experiments.harness.table_files import markdown_table
from experiments.lasgd_paper.times import paper

FOLDER = Path(__file__).resolve().parent

NODES = (8, 16, 32)
BASELINE = "SGD-AR"
VARIANT_OF_METHOD = {"SGD-AR": "SGD-AR", "SGP": "SGP, authors", "LASGD": "LASGD", "WLASGD": "WLASGD"}
"""The variant of longer/runs.yaml that stands for each of the paper's methods."""
PAPER = {
    (row.num_hosts, row.method): row
    for row in paper.read_rows(FOLDER.parent / "lasgd_results.csv")
    if row.table == 1
}
PAPERS_TABLE_3 = [row for row in paper.read_rows(FOLDER.parent / "lasgd_results.csv") if row.table == 3]

Results = dict[tuple[str, str, int], dict[str, str]]


def main() -> None:
    longer = read_results(FOLDER / "longer")
    accuracies_file = FOLDER / "longer" / "table_1.md"
    accuracies_file.write_text(accuracies(longer))
    (FOLDER / "longer" / "losses.md").write_text(losses(longer))
    (FOLDER / "half_batch" / "table_3.md").write_text(table_3(read_results(FOLDER / "half_batch")))
    copy_tables()
    print(accuracies_file.read_text())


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


if __name__ == "__main__":
    main()
