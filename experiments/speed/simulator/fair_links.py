#!/usr/bin/env python3
"""Tests whether the emulated links explain the simulation's errors, by measuring the outliers again on fair links.

    sudo env PATH="$PATH" python -m experiments.speed.simulator.fair_links     eight minutes on an idle machine

It calibrates the cluster (fair_links.yaml, fair_links.csv), measures (fair_links.jsonl) and writes fair_links.md.
Results that are in runs/speed-simulator are not measured again.
"""

from __future__ import annotations

import math
import subprocess
from dataclasses import replace
from pathlib import Path

from experiments.harness import own_results
from experiments.harness.checkout import PUSHREDUCE, activated_environment
from experiments.harness.emulated_cluster import on_all_hosts
from experiments.harness.table_files import write_table
from experiments.speed import measure
from experiments.speed.blocks import read
from experiments.speed.pieces import JITTER, NETWORKS
from experiments.speed.simulator.against_emulated import compare, table
from pushreduce.communication.simulated.cluster.model import load_cluster_model

FOLDER = Path(__file__).resolve().parent

NAME, NETWORK = "fair_links", "1 Gbit/s"
CALIBRATION, BLOCKS, RESULTS = (f"{NAME}.{end}" for end in ("yaml", "jsonl", "md"))
OUTLIERS = (
    "SGP",
    "OSGP(1)",
    "D-PSGD",
    "AD-PSGD",
    "Pipe-SGD(1)",
    "PowerSGD(4), feedback",
    "EASGD(4), 4 shards",
    "Parameter server, 4 ranks",
)
_PLAIN = next(piece for piece in NETWORKS if piece.network == NETWORK)
PIECE = replace(_PLAIN, systems=OUTLIERS, has_fair_links=True, lead_in=4, steps=12)


def calibrate(output: Path) -> None:
    """Runs `pushreduce calibrate`, which does not use the algorithms that are measured."""
    options = f"--step-seconds {PIECE.stretch * PIECE.compute_seconds} --step-jitter {JITTER}".split()
    program = [str(PUSHREDUCE), "calibrate", "--output", str(output), *options]
    with measure.cluster(NAME, PIECE) as hostfile:
        command = on_all_hosts(NAME, hostfile, program)
        subprocess.run(command, env=activated_environment(), check=True, timeout=600)


def main() -> None:
    """Measures what is missing, and writes the table."""
    arguments = own_results.argument_parser(__doc__).parse_args()
    files = [CALIBRATION, f"{NAME}.csv", BLOCKS, RESULTS]
    with own_results.beside(FOLDER, files, publish=arguments.publish) as folder:
        if not (folder / CALIBRATION).exists():
            calibrate(folder / CALIBRATION)
        measure.measure([PIECE], NAME, folder / BLOCKS, math.inf)
        report(folder)


def report(folder: Path) -> None:
    """Writes the table from the stored calibration and blocks."""
    models = {
        (PIECE.num_hosts, network): load_cluster_model(folder / CALIBRATION) for network in ("", NETWORK)
    }
    write_table(folder / RESULTS, table(list(compare(read(folder / BLOCKS), models))))


if __name__ == "__main__":
    main()
