"""Memory and bytes a step of the rules, as their rooms state them and as two real ranks have them; writes costs.md.

python experiments/many_workers/costs.py        two minutes
"""

from __future__ import annotations

import io
import statistics
import tempfile
from pathlib import Path
from typing import Any

from tqdm import tqdm

from experiments.benchmark import memory
from experiments.benchmark.machine import describe_machine
from experiments.benchmark.main import RETURN_FREED_MEMORY, Bench
from experiments.harness.readme_tables import insert_table
from pushreduce import algorithms
from pushreduce.training.settings.command_line import parse

FOLDER = Path(__file__).resolve().parent
NUM_LAYERS = 5
RULES = (
    "lasgd --gradient-point 1",
    "lasgd --gradient-point 0.65",
    "pipesgd",
    "pipesgd --sent-rank 8",
    "powersgd --gradient-rest late",
    "powersgd --gradient-rest feedback",
    "sgp --tau 1 --momentum-correction 0.1",
)


def measure(rule: str) -> dict[str, Any]:
    """What the benchmark of memory prints of an algorithm with its options."""
    name, _, options = rule.partition(" ")
    bench = Bench(Path(tempfile.gettempdir()), log=io.StringIO(), pairs=None, repeats=1)
    (line,) = bench.run(
        "memory", 2, RETURN_FREED_MEMORY, algorithm=name, options=options, layers=NUM_LAYERS, steps=6
    )
    return line


def model_sizes(measured: dict[str, Any], kind: str) -> float:
    """Of memory, the ranks' mean."""
    return statistics.mean(each[kind] for each in measured["peaks_by_rank"]) / measured["model_bytes"]


def main() -> None:
    shapes, bare = [each.shape for each in memory.wide_model(NUM_LAYERS).parameters()], measure("bare")
    lines = [
        "| `--algorithm` | memory, stated | after the steps | at its peak | sent a step, stated | counted |",
        "|---" * 6 + "|",
    ]
    for rule in tqdm(RULES, unit="rule"):
        settings, measured = parse(["--algorithm", *rule.split()]), measure(rule)
        spec = algorithms.spec(settings.algorithm)
        cells = [
            f"{spec.memory_model_sizes(settings.of_algorithm):g}",
            *(f"{model_sizes(measured, kind) - model_sizes(bare, kind):.2f}" for kind in ("pss", "training")),
            f"{spec.payload_model_sizes(settings.of_algorithm, shapes):.4f}",
            f"{measured['sent_bytes_per_step'] / measured['model_bytes']:.4f}",
        ]
        lines.append(f"| `{rule}` | {' | '.join(cells)} |")
    text = "\n".join([*lines, "", f"(Commit {describe_machine()['commit']}.)", ""])
    (FOLDER / "costs.md").write_text(text)
    insert_table(FOLDER / "README.md", FOLDER / "costs.md")
    print(text)


if __name__ == "__main__":
    main()
