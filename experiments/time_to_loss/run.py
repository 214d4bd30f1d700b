"""Times each system's tuned setting from its start to its exit at the target loss. It needs root and an idle machine.

    python -m experiments.time_to_loss.run

The systems take turns with each seed. A run replaces the stored one of the same system and seed.
"""

from __future__ import annotations

import argparse
import statistics

from experiments.harness import timing
from experiments.harness.table_files import replace_rows
from experiments.time_to_loss import job, plan, tune
from experiments.time_to_loss.report import CURVES, RUNS, write_report
from pushreduce.communication.runtime.environment import find_commit


def measure(system: str, seed: int) -> None:
    setting, link_mbit, commit = tune.tuned(system), tune.link_mbit(), find_commit()
    curve, seconds, link_bytes = job.run(setting, seed, link_mbit, plan.MAX_BATCHES)
    row = setting._asdict() | {"seed": seed, "seconds": seconds, "link_bytes": link_bytes}
    row |= {name: curve[-1][name] for name in ("batches", "loss", "saved_loss")}
    row |= {"evaluation_seconds": statistics.median(each["evaluation_seconds"] for each in curve)}
    replace_rows(RUNS, [row | {"link_mbit": link_mbit, "commit": commit}], ["system", "seed"])
    points = [
        {"system": system, "seed": seed, "seconds": each["seconds"], "loss": each["loss"]} for each in curve
    ]
    replace_rows(CURVES, points, ["system", "seed"])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    tune.add_systems_option(parser)
    parser.add_argument("--seeds", nargs="+", type=int, default=plan.SEEDS, help="one round for each seed")
    arguments = parser.parse_args()
    try:
        tune.prepare(arguments.systems)
        for seed in arguments.seeds:
            for system in timing.in_turn(arguments.systems, seed):
                measure(system, seed)
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")
    print(write_report())


if __name__ == "__main__":
    main()
