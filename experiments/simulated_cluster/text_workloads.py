#!/usr/bin/env python3
"""The simulated trainings on text, by the wall clock of four emulated hosts. Needs root, and the experiments' data.

    sudo env PATH="$PATH" python experiments/simulated_cluster/text_workloads.py     on an idle machine; eight minutes

Runs the beginning of each with `src/train.py`, on links and with steps as the experiment's cluster.yaml has them, and
writes emulated.csv and emulated.md into its folder. Runs that emulated.csv has are not repeated.
"""

from __future__ import annotations

import csv
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

EXPERIMENTS = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(EXPERIMENTS / "speed"))
import measure  # noqa: E402
from pieces import RATE_MBIT, Piece  # noqa: E402

from pushreduce.communication.virtual.cluster.model import load_cluster_model  # noqa: E402
from pushreduce.programs.experiment import read_plan, read_rows  # noqa: E402
from pushreduce.programs.readme_tables import insert_table  # noqa: E402

NAME = "text"
BEGINNINGS = {  # experiment: epochs of about 45 steps, stretch of time, variants
    "translation/algorithms": (0.026, 1.5, ("SGD-AR", "LASGD(1)", "SGP")),
    "language_model": (0.012, 1.0, ("SGD-AR", "LASGD(1)", "SGP", "DiLoCo(20)")),
}
TIMES = ("iteration_ms_mean", "compute_ms_mean")


def emulate(folder: Path, variant: str, epochs: float, stretch: float) -> dict[str, Any]:
    """The summary of a run, whose times are stretched."""
    plan = read_plan(folder)
    model = load_cluster_model(folder / plan["cluster"])
    speed_up = model.link_bits_per_second / (1e6 * RATE_MBIT)
    hosts = Piece(plan["num_hosts"], (), rounds=0, lead_in=0, steps=0, stretch=stretch, speed_up=speed_up)
    options = f"{plan['variants'][variant]} --epochs {epochs}"
    options += f" --emulated-step-seconds {model.step_seconds} --emulated-jitter {model.step_jitter}"
    with measure.cluster(NAME, hosts) as hostfile, tempfile.TemporaryDirectory() as run:
        program = [str(measure.ROOT / "src" / "train.py"), "--settings", str(folder / "settings.yaml")]
        command = measure.on_all_hosts(NAME, hostfile, [*program, "--run-dir", run, *options.split()])
        subprocess.run(command, env=measure.environment(), check=True, timeout=600)
        return json.loads((Path(run) / "summary.json").read_text())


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
    for experiment, (epochs, stretch, variants) in BEGINNINGS.items():
        folder = EXPERIMENTS / experiment
        if not (record := folder / "emulated.csv").exists():
            record.write_text(",".join(["variant", *TIMES, "steps", "stretch", "commit"]) + "\n")
        for variant in variants:
            if all(row["variant"] != variant for row in read_rows(record)):
                summary = emulate(folder, variant, epochs, stretch)
                times = [f"{summary[name] / stretch:.1f}" for name in TIMES]
                with record.open("a", newline="") as file:
                    row = [variant, *times, min(summary["steps_per_rank"]), stretch, summary["commit"]]
                    csv.writer(file, lineterminator="\n").writerow(row)
        (folder / "emulated.md").write_text(table(folder))
        insert_table(folder / "README.md", folder / "emulated.md")


if __name__ == "__main__":
    main()
