#!/usr/bin/env python3
"""Times the simulated text experiments on four emulated hosts. It needs root and the experiments' data.

    sudo env PATH="$PATH" python -m experiments.simulated_cluster.text_workloads     half an hour on an idle machine

It runs each training, or its first steps, with `src/train.py` and the links and step times of the experiment's
cluster.yaml. It writes emulated.csv and emulated.md into the experiment's directory, and emulated.png for full runs.
Runs in emulated.csv are not repeated.
"""

from __future__ import annotations

import shutil
import statistics
import subprocess
from pathlib import Path
from typing import Any

from experiments.harness.checkout import EXPERIMENTS, ROOT, TRAIN, activated_environment
from experiments.harness.emulated_cluster import hosts, on_all_hosts
from experiments.harness.experiment import Run, read_plan
from experiments.harness.table_files import read_rows, write_rows, write_table
from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.training.reporting.curves import draw_curves

NAME = "text"
# For each experiment: the epochs that make about 45 steps (None for the full run), the time stretch, the variants.
TRAININGS = {
    "translation/algorithms": (0.026, 1.5, ("SGD-AR", "LASGD(1)", "SGP")),
    "language_model": (0.012, 1.0, ("SGD-AR", "LASGD(1)", "SGP", "DiLoCo(20)")),
    "language_model/bfloat16": (None, 1.0, ("SGD-AR", "LASGD(1)", "SGP", "DiLoCo(10)")),
}
TIMES = ("iteration_ms_mean", "compute_ms_mean")


def emulate(folder: Path, run: Run, epochs: float | None, stretch: float) -> dict[str, Any]:
    """Trains from scratch, and returns a row of emulated.csv with the time stretch divided out."""
    plan = read_plan(folder)
    model = load_cluster_model(folder / plan["cluster"])
    options = f"{plan['variants'][run.variant]} --seed {run.seed}" + (f" --epochs {epochs}" if epochs else "")
    options += f" --emulated-step-seconds {model.step_seconds} --emulated-jitter {model.step_jitter}"
    if run.path.exists():
        shutil.rmtree(run.path)
    with hosts(NAME, plan["num_hosts"], model.link_bits_per_second / 1e6, stretch) as hostfile:
        program = [str(TRAIN), "--settings", str(folder / "settings.yaml")]
        command = on_all_hosts(NAME, hostfile, [*program, "--run-dir", str(run.path), *options.split()])
        subprocess.run(command, env=activated_environment(), check=True, timeout=1200)
    summary = run.summary
    assert summary is not None
    row = {"variant": run.variant, **{name: f"{summary[name] / stretch:.1f}" for name in TIMES}}
    row |= {"steps": min(summary["steps_per_rank"]), "stretch": stretch, "commit": summary["commit"]}
    return row if epochs else row | {"validation_loss": summary["validation_loss"]}


def table(folder: Path) -> str:
    """Returns a Markdown table of the iteration times on the emulated and the simulated cluster."""
    lines = [
        "| Variant | Emulated iteration (ms) | Simulated iteration (ms) | Emulated iteration / SGD-AR's "
        "| Full run at the emulated speed (s) |",
        "|---" * 5 + "|",
    ]
    emulated = {row["variant"]: float(row["iteration_ms_mean"]) for row in read_rows(folder / "emulated.csv")}
    for variant, milliseconds in emulated.items():
        runs = [row for row in read_rows(folder / "results.csv") if row["variant"] == variant]
        simulated, seconds = (
            statistics.mean(float(row[name]) for row in runs)
            for name in ("iteration_ms_mean", "wall_seconds")
        )
        lines.append(
            f"| {variant} | {milliseconds:.0f} | {simulated:.0f} | {milliseconds / emulated['SGD-AR']:.2f} "
            f"| {seconds * milliseconds / simulated:.0f} |"
        )
    return "\n".join(lines) + "\n"


def main() -> None:
    """Measures what is missing, and writes the tables."""
    for experiment, (epochs, stretch, variants) in TRAININGS.items():
        folder = EXPERIMENTS / experiment
        record = folder / "emulated.csv"
        rows = read_rows(record) if record.exists() else []
        runs = [Run(ROOT / "runs" / "emulated" / experiment, "", name, seed=0) for name in variants]
        for run in runs:
            if all(row["variant"] != run.variant for row in rows):
                rows.append(emulate(folder, run, epochs, stretch))
                write_rows(record, rows)
        if epochs is None and all(run.summary for run in runs):
            draw_curves([run.path for run in runs], folder / "emulated.png")
        write_table(folder / "emulated.md", table(folder))


if __name__ == "__main__":
    main()
