"""Times each system's tuned setting from its start to its exit at the target loss. It needs root and an idle machine.

    python -m experiments.slow_links.time_to_loss.run

The systems take turns with each seed. A run replaces your earlier one of the same system and seed. A system that
has not been tuned on this machine is tuned first.
"""

from __future__ import annotations

import statistics
from pathlib import Path

from experiments.harness import own_results, timing
from experiments.harness.table_files import replace_rows
from experiments.slow_links.time_to_loss import job, plan, tune
from experiments.slow_links.time_to_loss.report import CURVES, FILES, RUNS, write_report
from pushreduce.communication.runtime.environment import find_commit


def measure(folder: Path, system: str, seed: int) -> None:
    setting, link_mbit, commit = tune.tuned(folder, system), tune.link_mbit(folder), find_commit()
    curve, seconds, link_bytes = job.run(setting, seed, link_mbit, plan.MAX_BATCHES)
    row = setting._asdict() | {"seed": seed, "seconds": seconds, "link_bytes": link_bytes}
    row |= {name: curve[-1][name] for name in ("batches", "loss", "saved_loss")}
    row |= {"evaluation_seconds": statistics.median(each["evaluation_seconds"] for each in curve)}
    replace_rows(folder / RUNS, [row | {"link_mbit": link_mbit, "commit": commit}], ["system", "seed"])
    points = [
        {"system": system, "seed": seed, "seconds": each["seconds"], "loss": each["loss"]} for each in curve
    ]
    replace_rows(folder / CURVES, points, ["system", "seed"])


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    tune.add_systems_option(parser)
    parser.add_argument("--seeds", nargs="+", type=int, default=plan.SEEDS, help="one round for each seed")
    arguments = parser.parse_args()
    with own_results.beside(plan.HERE, [*tune.FILES, *FILES], publish=arguments.publish) as folder:
        try:
            tune.prepare(folder, arguments.systems)
            for seed in arguments.seeds:
                for system in timing.in_turn(arguments.systems, seed):
                    measure(folder, system, seed)
        except ValueError as error:
            parser.exit(2, f"error: {error}\n")
        write_report(folder)


if __name__ == "__main__":
    main()
