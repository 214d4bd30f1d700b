#!/usr/bin/env python
"""Measures how long a checkpoint stalls training, with and without background writing.

    python -m experiments.reliability.checkpoints --ranks 2
    python -m experiments.reliability.checkpoints --ranks 4 --epochs 3 --only-in-background

It trains VGG-11 (129 million parameters) with SGD-AR on a few synthetic images and writes one row per checkpoint to
checkpoints.csv. Rows for other numbers of ranks are kept. Each rank needs 4 GB of memory and, briefly, 4 GB of disk.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from experiments.harness import own_results, timing
from experiments.harness.checkout import ROOT, TRAIN
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from pushreduce.research.training.reporting.metrics import read_records

HERE = Path(__file__).parent
_KINDS = {  # By the columns background_checkpoints and is_waited_for.
    ("False", "True"): "Synchronous",
    ("True", "False"): "In the background",
    ("True", "True"): "The last of a run, which is always waited for",
}
STEPS_PER_EPOCH = 4
STEP_SECONDS = 3.0
"""Every step sleeps this long, which gives the disk as much time as in a real run without using the CPUs."""


def train(run_dir: Path, num_ranks: int, num_epochs: int, *, in_background: bool) -> None:
    options = f"""
        --algorithm allreduce --dataset synthetic --model vgg11 --image-size 32 --batch-size-per-rank 1
        --num-synthetic-samples {STEPS_PER_EPOCH * num_ranks} --epochs {num_epochs} --evaluate-every-epochs 1000
        --checkpoint-every-epochs 1 --keep-checkpoints 1 --emulated-step-seconds {STEP_SECONDS} --base-lr 0.001
        --{"" if in_background else "no-"}background-checkpoints --run-dir {run_dir}
    """
    command = [
        "mpirun",
        "-np",
        str(num_ranks),
        sys.executable,
        str(TRAIN),
        *options.split(),
    ]
    subprocess.run(command, check=True, timeout=900, env={"OMP_NUM_THREADS": "1", **os.environ})


def measure(num_ranks: int, num_epochs: int, *, only_in_background: bool) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for in_background in (True,) if only_in_background else (False, True):
        with tempfile.TemporaryDirectory(dir=ROOT) as folder:  # Use the disk, because /tmp may be in memory.
            run_dir = Path(folder, "run")
            train(run_dir, num_ranks, num_epochs, in_background=in_background)
            num_bytes = sum(path.stat().st_size for path in run_dir.glob("checkpoints/*/*"))
            records = list(read_records(run_dir / "metrics.rank0.jsonl"))
        pauses = [record["pause_seconds"] for record in records if record["kind"] == "checkpoint"]
        for number, seconds in enumerate(pauses, start=1):
            rows.append(
                {
                    "ranks": num_ranks,
                    "background_checkpoints": in_background,
                    "checkpoint": number,
                    "is_waited_for": not in_background or number == len(pauses),
                    "gigabytes": f"{num_bytes / 1e9:.2f}",
                    "pause_seconds": f"{seconds:.2f}",
                }
            )
    return rows


def report(folder: Path) -> None:
    pauses: dict[tuple[str, str, str], list[float]] = {}
    for row in read_rows(folder / "checkpoints.csv"):
        kind = _KINDS[row["background_checkpoints"], row["is_waited_for"]]
        pauses.setdefault((kind, row["ranks"], row["gigabytes"]), []).append(float(row["pause_seconds"]))
    lines = [[*case, timing.median_and_range(own, 1), len(own)] for case, own in pauses.items()]
    headings = ["Checkpoint", "Ranks", "GB", "Median pause (range), s", "n"]
    write_table(folder / "checkpoint_pauses.md", markdown_table(headings, lines))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=5, help="number of epochs, each with a checkpoint")
    parser.add_argument("--only-in-background", action="store_true", help="skip blocking checkpoints")
    arguments = parser.parse_args()
    files = ["checkpoints.csv", "checkpoint_pauses.md"]
    with own_results.beside(HERE, files, publish=arguments.publish) as folder:
        rows = measure(arguments.ranks, arguments.epochs, only_in_background=arguments.only_in_background)
        replace_rows(folder / "checkpoints.csv", rows, ["ranks"])
        report(folder)


if __name__ == "__main__":
    main()
