#!/usr/bin/env python3
"""The simulated trainings on text, by the wall clock of four emulated hosts. Needs root, and the experiments' data.

    sudo env PATH="$PATH" python experiments/simulated_cluster/text_workloads.py     on an idle machine; half an hour

Runs each, or its beginning, with `src/train.py`, on links and with steps as the experiment's cluster.yaml has them, and
writes emulated.csv and emulated.md into its folder; of whole runs emulated.png, too.
Runs that emulated.csv has are not repeated.
"""

from __future__ import annotations

import csv
import shutil
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

EXPERIMENTS = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(EXPERIMENTS / "speed"))
import measure  # noqa: E402

from experiments.harness.experiment import Run, read_plan, read_rows  # noqa: E402
from experiments.harness.readme_tables import insert_table  # noqa: E402
from pushreduce.communication.simulated.cluster.model import load_cluster_model  # noqa: E402
from pushreduce.training.reporting.curves import draw_curves  # noqa: E402

NAME = "text"
TRAININGS = {  # experiment: epochs of about 45 steps (None: the whole run), stretch of time, variants
    "translation/algorithms": (0.026, 1.5, ("SGD-AR", "LASGD(1)", "SGP")),
    "language_model": (0.012, 1.0, ("SGD-AR", "LASGD(1)", "SGP", "DiLoCo(20)")),
    "language_model/bfloat16": (None, 1.0, ("SGD-AR", "LASGD(1)", "SGP", "DiLoCo(10)")),
}
TIMES = ("iteration_ms_mean", "compute_ms_mean")


def emulate(folder: Path, run: Run, epochs: float | None, stretch: float) -> dict[str, Any]:
    """Trains from the start; a row of emulated.csv, in which time is not stretched."""
    plan = read_plan(folder)
    model = load_cluster_model(folder / plan["cluster"])
    options = f"{plan['variants'][run.variant]} --seed {run.seed}" + (f" --epochs {epochs}" if epochs else "")
    options += f" --emulated-step-seconds {model.step_seconds} --emulated-jitter {model.step_jitter}"
    if run.path.exists():
        shutil.rmtree(run.path)
    with measure.hosts(NAME, plan["num_hosts"], model.link_bits_per_second / 1e6, stretch) as hostfile:
        program = [str(measure.ROOT / "src" / "train.py"), "--settings", str(folder / "settings.yaml")]
        command = measure.on_all_hosts(
            NAME, hostfile, [*program, "--run-dir", str(run.path), *options.split()]
        )
        subprocess.run(command, env=measure.environment(), check=True, timeout=1200)
    summary = run.summary
    assert summary is not None
    row = {"variant": run.variant, **{name: f"{summary[name] / stretch:.1f}" for name in TIMES}}
    row |= {"steps": min(summary["steps_per_rank"]), "stretch": stretch, "commit": summary["commit"]}
    return row if epochs else row | {"validation_loss": summary["validation_loss"]}


def table(folder: Path) -> str:
    """Iterations on both clusters, as Markdown."""
    lines = [
        "| variant | iteration, ms, emulated | simulated | emulated, over SGD-AR's | the whole run at that pace, s |",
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
        runs = [Run(measure.ROOT / "runs" / "emulated" / experiment, "", name, seed=0) for name in variants]
        for run in runs:
            if all(row["variant"] != run.variant for row in rows):
                rows.append(emulate(folder, run, epochs, stretch))
                with record.open("w", newline="") as file:
                    writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
                    writer.writeheader()
                    writer.writerows(rows)
        if epochs is None and all(run.summary for run in runs):
            draw_curves([run.path for run in runs], folder / "emulated.png")
        (folder / "emulated.md").write_text(table(folder))
        insert_table(folder / "README.md", folder / "emulated.md")


if __name__ == "__main__":
    main()
