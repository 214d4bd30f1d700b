"""Runs the same commands of all-reduce SGD on emulated hosts and in `pushreduce simulate`, and compares their steps.

    sudo env PATH="$PATH" python -m experiments.speed.simulator.overlap     three minutes

The simulated cluster is the calibration 4_hosts.yaml. It writes overlap.csv and overlap.md.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any

from experiments.harness import own_results
from experiments.harness.checkout import PUSHREDUCE, TRAIN, activated_environment
from experiments.harness.emulated_cluster import hosts, on_all_hosts
from experiments.harness.table_files import markdown_table, read_rows, write_rows, write_table
from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.workloads.images.models import build_model

FOLDER = Path(__file__).resolve().parent
CALIBRATION = FOLDER / "4_hosts.yaml"
NAME = "overlap"
NUM_HOSTS = 4
LINK_MBIT = 25
IMAGE_SIZE = 32
CASES = (("cnn", 0.4), ("cnn", 0.8), ("mlp", 0.5))
"""The models, with their compute time per step in seconds."""
NUM_WARM_UP = 5
JOB = (
    f"--algorithm allreduce --dataset synthetic --image-size {IMAGE_SIZE} --num-synthetic-samples 240 "
    "--batch-size-per-rank 2 --epochs 1 --base-lr 0.01"
)


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    with own_results.beside(FOLDER, [f"{NAME}.csv", f"{NAME}.md"], publish=arguments.publish) as folder:
        with hosts(NAME, NUM_HOSTS, LINK_MBIT, stretch=1) as hostfile:
            rows = [measure(hostfile, *case) for case in CASES]
        write_rows(folder / f"{NAME}.csv", rows, num_digits=5)
        report(folder)


def measure(hostfile: Path, model: str, compute_seconds: float) -> dict[str, Any]:
    """Returns the row of one case."""
    options = [*JOB.split(), "--model", model, "--emulated-step-seconds", str(compute_seconds)]
    simulate = [sys.executable, str(PUSHREDUCE), "simulate", "--cluster", str(CALIBRATION)]
    simulated = step_seconds([*simulate, "--", *options])
    emulated = step_seconds(on_all_hosts(NAME, hostfile, [str(TRAIN), *options]))
    num_bytes = sum(each.nbytes for each in build_model(model, (3, IMAGE_SIZE, IMAGE_SIZE), 10).parameters())
    low, median, high = statistics.quantiles(emulated, n=4)
    return {
        "model": model,
        "compute_seconds": compute_seconds,
        "allreduce_seconds": load_cluster_model(CALIBRATION).average_seconds(num_bytes, NUM_HOSTS),
        "simulated_seconds": statistics.median(simulated),
        "emulated_seconds": median,
        "emulated_low_seconds": low,
        "emulated_high_seconds": high,
        "num_steps": len(emulated),
    }


def step_seconds(command: list[str]) -> list[float]:
    """Runs a training command, and returns the durations of rank 0's steps after the first few."""
    with tempfile.TemporaryDirectory(dir=own_results.RUNS) as folder:
        run = Path(folder) / "run"
        subprocess.run(
            [*command, "--run-dir", str(run)], env=activated_environment(), check=True, timeout=600
        )
        steps = [each for each in read_records(run / "metrics.rank0.jsonl") if each["kind"] == "step"]
    return [later["wall_seconds"] - step["wall_seconds"] for step, later in pairwise(steps[NUM_WARM_UP:])]


def report(folder: Path) -> None:
    """Writes the table from the stored rows."""
    headings = ["Model", "Compute (ms)", "Compute + all-reduce (ms)", "Simulated step (ms)"]
    headings += ["Emulated step (ms), median (quartiles)", "Steps", "Simulated / emulated"]
    lines = []
    for row in read_rows(folder / f"{NAME}.csv"):
        ms = {key.removesuffix("_seconds"): 1000 * float(row[key]) for key in row if key.endswith("_seconds")}
        lines.append(
            [
                row["model"],
                f"{ms['compute']:.0f}",
                f"{ms['compute'] + ms['allreduce']:.0f}",
                f"{ms['simulated']:.0f}",
                f"{ms['emulated']:.0f} ({ms['emulated_low']:.0f} … {ms['emulated_high']:.0f})",
                row["num_steps"],
                f"{ms['simulated'] / ms['emulated']:.2f}",
            ]
        )
    write_table(folder / f"{NAME}.md", markdown_table(headings, lines))


if __name__ == "__main__":
    main()
