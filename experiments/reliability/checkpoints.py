#!/usr/bin/env python
"""For how long training stands still for a checkpoint, written in the background or not.

    python experiments/reliability/checkpoints.py --ranks 2
    python experiments/reliability/checkpoints.py --ranks 4 --epochs 3 --only-in-background

Trains VGG-11 (129 million parameters) on a few synthetic images by SGD-AR, and writes checkpoints.csv, a line a
checkpoint; those of other numbers of ranks stay. Needs 4 GB of memory and, for a while, 4 GB of disk for each rank.
"""

from __future__ import annotations

import argparse
import csv
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from pushreduce.training.reporting.metrics import read_records

ROOT = Path(__file__).resolve().parents[2]
STEPS_PER_EPOCH = 4
STEP_SECONDS = 3.0
"""Slept in every step: the disk has a real run's time, and the processors need not compute for it."""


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
        str(ROOT / "src" / "train.py"),
        *options.split(),
    ]
    subprocess.run(command, check=True, timeout=900, env={"OMP_NUM_THREADS": "1", **os.environ})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=5, help="with a checkpoint each")
    parser.add_argument("--only-in-background", action="store_true", help="not while training waits, too")
    arguments = parser.parse_args()
    num_ranks = arguments.ranks
    path = Path(__file__).with_suffix(".csv")
    with path.open(newline="") as file:
        rows = [row for row in csv.DictReader(file) if row["ranks"] != str(num_ranks)]
    for in_background in (True,) if arguments.only_in_background else (False, True):
        with tempfile.TemporaryDirectory(dir=ROOT) as folder:  # on the disk: /tmp may be memory
            run_dir = Path(folder, "run")
            train(run_dir, num_ranks, arguments.epochs, in_background=in_background)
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
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


if __name__ == "__main__":
    main()
