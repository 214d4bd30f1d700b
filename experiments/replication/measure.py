#!/usr/bin/env python
"""Measures what copying checkpoints between private disks costs on a slow link.

    python -m experiments.replication.measure      three minutes, as root; writes results.csv and results.md

The same job runs alternately with a shared and with a private run directory, on one emulated cluster. It sends real
models and real checkpoints, and sleeps in place of computing.
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
from pathlib import Path
from statistics import mean, median

from experiments.harness.checkout import TRAIN
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.jobs import python
from experiments.harness.table_files import markdown_table, write_rows, write_table
from pushreduce.training.reporting.metrics import read_records

NUM_HOSTS, RATE = 3, "100mbit"
STEPS_PER_CHECKPOINT, NUM_CHECKPOINTS = 20, 4
STEP_SECONDS = 0.15
"""An all-reduce of the 0.67 MB model needs 0.07 s at this rate, so training alone takes half of each link."""
TRAINING = f"""
    --algorithm lasgd --dataset synthetic --model cnn --image-size 8 --batch-size-per-rank 2
    --num-synthetic-samples {2 * NUM_HOSTS * STEPS_PER_CHECKPOINT} --epochs {NUM_CHECKPOINTS}
    --checkpoint-every-epochs 1 --evaluate-every-epochs 1000 --emulated-step-seconds {STEP_SECONDS}
"""
FIGURES = {
    "step_ms": "Mean step, ms",
    "pause_ms": "Pause per checkpoint, ms",
    "last_pause_ms": "Pause for the last checkpoint, ms",
}


def train(cluster: Emulated, cwd: Path, seen_at: Path) -> dict[str, float]:
    """Trains in the hosts' directory `cwd`, whose copy on the first host is `seen_at`, and returns the figures."""
    launch = ["horovodrun", "-np", str(NUM_HOSTS), "--hostfile", str(cluster.directory / "hostfile")]
    program = python(str(TRAIN), *TRAINING.split(), "--run-dir", "run")
    done = cluster.finish(cluster.start("run", "--", *launch, *program, cwd=cwd))
    if done.returncode != 0:
        raise RuntimeError(done.stdout + done.stderr)
    run_dir = seen_at / "run"
    records = list(read_records(run_dir / "metrics.rank0.jsonl"))
    first, *others, last = (record for record in records if record["kind"] == "checkpoint")
    # Nothing is copied before the first checkpoint, so only the time after it counts.
    seconds = last["wall_seconds"] - first["wall_seconds"]
    newest = max((run_dir / "checkpoints").iterdir())
    return {
        "step_ms": 1000 * seconds / (last["step"] - first["step"]),
        "pause_ms": 1000 * mean(record["pause_seconds"] for record in (first, *others)),
        "last_pause_ms": 1000 * last["pause_seconds"],
        "checkpoints": json.loads((run_dir / "summary.json").read_text())["num_checkpoints"],
        "checkpoint_megabytes": sum(path.stat().st_size for path in newest.iterdir()) / 1e6,
    }


def table(rows: list[dict]) -> str:
    """Returns the medians and ranges of the figures, and of their ratios within each round."""

    def spread(values: list[float], digits: int) -> str:
        return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"

    lines = []
    for key, title in FIGURES.items():
        shared, private = (
            [row[key] for row in rows if row["disks"] == kind] for kind in ("shared", "private")
        )
        ratios = [after / before for before, after in zip(shared, private, strict=True)]
        lines.append([title, spread(shared, 0), spread(private, 0), spread(ratios, 2)])
    return markdown_table(
        [f"Median (range), n = {len(rows) // 2}", "Shared disk", "Private disks", "Ratio"], lines
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=4, help="number of pairs of runs")
    rows, cluster = [], Emulated("replication")
    num_rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as folder:
        shared = Path(folder, "shared")
        shared.mkdir()
        cluster.up("--hosts", str(NUM_HOSTS), "--rate", RATE, "--private-disks", f"{folder}/private")
        try:
            places = [("shared", shared, shared), ("private", cluster.disks, cluster.disk(0))]
            for number in range(num_rounds):
                for kind, cwd, seen_at in places[:: -1 if number % 2 else 1]:
                    rows.append({"round": number, "disks": kind, **train(cluster, cwd, seen_at)})
                    print(rows[-1], flush=True)
                for run_dir in [shared / "run", *cluster.disks.glob("*/run")]:
                    shutil.rmtree(run_dir)
        finally:
            cluster.remove()
    here = Path(__file__).parent
    write_rows(here / "results.csv", rows, num_digits=4)
    write_table(here / "results.md", table(rows))
    print(table(rows))


if __name__ == "__main__":
    main()
