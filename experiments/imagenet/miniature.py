#!/usr/bin/env python
"""Tests the path from JPEG files to a ResNet on the miniature ImageNet. See README.md.

    scripts/get_miniature_imagenet.sh
    python -m experiments.imagenet.miniature algorithms     ResNet-50 at 224 px, a few steps with every algorithm
    python -m experiments.imagenet.miniature learning       ResNet-18 at 64 px: top-1, data loading time and memory

Each part writes miniature_PART.csv with one row per run.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from experiments.harness.checkout import ROOT, TRAIN
from experiments.harness.table_files import write_rows
from pushreduce import algorithms

FOLDER = Path(__file__).resolve().parent
PROGRAM = [sys.executable, str(TRAIN)]
DATA = ROOT / "data" / "miniature_imagenet"
TIMEOUT_SECONDS = 3000
MEMORY_FROM_STEP, MEMORY_TO_STEP = 100, 2100

Row = dict[str, Any]


def summary(run: Path, *names: str) -> Row:
    """Returns the named values of a run's summary, and its commit."""
    numbers = json.loads((run / "summary.json").read_text())
    return {name: numbers[name] for name in (*names, "commit")}


def every_algorithm(folder: Path) -> Iterator[Row]:
    """Runs the paper's recipe on two ranks. It uses four classes, because evaluating all takes minutes per run."""
    for split, num_images in (("train", 4), ("val", 1)):
        for kind in sorted((DATA / split).iterdir())[:4]:
            (few := folder / split / kind.name).mkdir(parents=True)
            for image in sorted(kind.iterdir())[:num_images]:
                (few / image.name).symlink_to(image)
    for name in algorithms.specs():
        options = f"""
            --settings {FOLDER / "settings.yaml"} --data-dir {folder} --algorithm {name} --device cpu --epochs 1
            --warmup-epochs 0 --batch-size-per-rank 2 --num-loader-workers 0 --run-dir {folder / name}
        """
        subprocess.run(
            ["mpirun", "-np", "2", *PROGRAM, *options.split()], check=True, timeout=TIMEOUT_SECONDS
        )
        yield summary(folder / name, "algorithm", "model", "steps_per_rank", "validation_loss")


def learning(folder: Path) -> Iterator[Row]:
    """Trains on one rank with the default loader, and samples its resident memory once per second."""
    run = folder / "run"
    options = f"""
        --dataset imagefolder --data-dir {DATA} --skip-corrupt --model resnet18 --image-size 64 --batch-size-per-rank 8
        --epochs 4.5 --evaluate-every-epochs 4.5 --checkpoint-every-epochs 4.5 --run-dir {run}
    """
    megabytes, record = [], run / "metrics.rank0.jsonl"
    with psutil.Popen([*PROGRAM, *options.split()]) as rank:
        for _ in range(TIMEOUT_SECONDS):
            if rank.poll() is not None:
                break
            if record.exists() and MEMORY_FROM_STEP <= record.read_bytes().count(b"\n") <= MEMORY_TO_STEP:
                megabytes.append(rank.memory_info().rss / 1e6)
            time.sleep(1)
        else:
            rank.kill()
    if rank.returncode:
        sys.exit(f"error: the run failed with exit code {rank.returncode} (see above)")
    speeds = "samples_per_second_first_epoch", "samples_per_second_later"
    yield {
        "megabytes_by_tenth": [round(np.median(tenth)) for tenth in np.array_split(megabytes, 10)],
        **summary(run, "steps_per_rank", "top1_percent", "loading_percent", *speeds, "num_skipped_files"),
    }


def main() -> None:
    parts = {"algorithms": every_algorithm, "learning": learning}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=parts)
    part = parser.parse_args().part
    if not DATA.is_dir():
        parser.exit(2, f"error: {DATA} does not exist: run scripts/get_miniature_imagenet.sh\n")
    with tempfile.TemporaryDirectory() as folder:
        rows = list(parts[part](Path(folder)))
    write_rows(FOLDER / f"miniature_{part}.csv", rows)


if __name__ == "__main__":
    main()
