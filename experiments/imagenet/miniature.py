#!/usr/bin/env python
"""The path from JPEG files to a ResNet, on the miniature ImageNet; see miniature.md.

    scripts/get_miniature_imagenet.sh
    python experiments/imagenet/miniature.py algorithms     ResNet-50 at 224 px, some steps with every algorithm
    python experiments/imagenet/miniature.py learning       ResNet-18 at 64 px: top-1, waiting for data, memory

Each writes miniature_PART.csv, a line a run.
"""

from __future__ import annotations

import argparse
import csv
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

from pushreduce import algorithms

FOLDER = Path(__file__).resolve().parent
ROOT = FOLDER.parents[1]
TRAIN = [sys.executable, str(ROOT / "src" / "train.py")]
DATA = ROOT / "data" / "miniature_imagenet"
TIMEOUT_SECONDS = 3000
MEMORY_FROM_STEP, MEMORY_TO_STEP = 100, 2100

Row = dict[str, Any]


def summary(run: Path, *names: str) -> Row:
    """These of its numbers, and its commit."""
    numbers = json.loads((run / "summary.json").read_text())
    return {name: numbers[name] for name in (*names, "commit")}


def every_algorithm(folder: Path) -> Iterator[Row]:
    """The paper's recipe on two ranks. Of four classes only: evaluating all would take minutes a run."""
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
        subprocess.run(["mpirun", "-np", "2", *TRAIN, *options.split()], check=True, timeout=TIMEOUT_SECONDS)
        yield summary(folder / name, "algorithm", "model", "steps_per_rank", "validation_loss")


def learning(folder: Path) -> Iterator[Row]:
    """One rank with the loader's defaults, whose resident memory is looked at once a second."""
    run = folder / "run"
    options = f"""
        --dataset imagefolder --data-dir {DATA} --skip-corrupt --model resnet18 --image-size 64 --batch-size-per-rank 8
        --epochs 4.5 --evaluate-every-epochs 4.5 --checkpoint-every-epochs 4.5 --run-dir {run}
    """
    megabytes, record = [], run / "metrics.rank0.jsonl"
    with psutil.Popen([*TRAIN, *options.split()]) as rank:
        for _ in range(TIMEOUT_SECONDS):
            if rank.poll() is not None:
                break
            if record.exists() and MEMORY_FROM_STEP <= record.read_bytes().count(b"\n") <= MEMORY_TO_STEP:
                megabytes.append(rank.memory_info().rss / 1e6)
            time.sleep(1)
        else:
            rank.kill()
    if rank.returncode:
        sys.exit(f"error: the run ended with code {rank.returncode}, see above")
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
        parser.exit(2, f"error: there is no {DATA}: run scripts/get_miniature_imagenet.sh\n")
    with tempfile.TemporaryDirectory() as folder:
        rows = list(parts[part](Path(folder)))
    with (FOLDER / f"miniature_{part}.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


if __name__ == "__main__":
    main()
