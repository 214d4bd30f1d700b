#!/usr/bin/env python3
"""Are the links to blame where the simulation is off? Those systems again, on links as it has them. Needs root.

    sudo env PATH="$PATH" python experiments/simulated_cluster/fair_links.py     on an idle machine; eight minutes

Calibrates the cluster (fair_links.yaml, fair_links.csv), measures (fair_links.jsonl), and writes fair_links.md. What
is there is not done again.
"""

from __future__ import annotations

import math
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
sys.path.insert(0, str(FOLDER.parent / "speed"))
import measure  # noqa: E402
from against_emulated import compare, table  # noqa: E402
from blocks import read  # noqa: E402
from pieces import JITTER, NETWORKS  # noqa: E402

from experiments.harness.readme_tables import insert_table  # noqa: E402
from pushreduce.communication.simulated.cluster.model import load_cluster_model  # noqa: E402

NAME, NETWORK = "fair_links", "1 Gbit/s"
OUTSIDE_THE_BOUND = (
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
PIECE = replace(_PLAIN, systems=OUTSIDE_THE_BOUND, has_fair_links=True, lead_in=4, steps=12)


def calibrate(output: Path) -> None:
    """By scripts/calibrate, which knows nothing of the systems."""
    options = f"--step-seconds {PIECE.stretch * PIECE.compute_seconds} --step-jitter {JITTER}".split()
    program = [str(measure.ROOT / "scripts" / "calibrate"), "--output", str(output), *options]
    with measure.cluster(NAME, PIECE) as hostfile:
        command = measure.on_all_hosts(NAME, hostfile, program)
        subprocess.run(command, env=measure.environment(), check=True, timeout=600)


def main() -> None:
    """Measures what is missing, and writes the table."""
    calibration, blocks, results = (FOLDER / f"{NAME}.{end}" for end in ("yaml", "jsonl", "md"))
    if not calibration.exists():
        calibrate(calibration)
    measure.measure([PIECE], NAME, blocks, math.inf)
    models = {(PIECE.num_hosts, network): load_cluster_model(calibration) for network in ("", NETWORK)}
    results.write_text(table(list(compare(read(blocks), models))))
    insert_table(FOLDER / "README.md", results)
    print(results.read_text())


if __name__ == "__main__":
    main()
