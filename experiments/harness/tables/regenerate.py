"""Regenerates the tables and plots from the stored data, and copies the tables into the pages that mark them.

    python -m experiments.harness.tables.regenerate                regenerates and copies the tables
    python -m experiments.harness.tables.regenerate --copy-only    only copies the existing tables into the pages

It measures and trains nothing, and reads only the published rows under experiments/. The training curves, the tables
without stored rows, against_plan.md and the predictions of lasgd_paper/times are written only by their own commands,
with --publish.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import io

from experiments.harness import experiment
from experiments.harness.checkout import EXPERIMENTS
from experiments.harness.readme_tables import copy_tables
from experiments.harness.tables import algorithm_table
from experiments.lasgd_paper.accuracy import analyse
from experiments.lasgd_paper.times import reduced_scale
from experiments.speed import network_tables
from experiments.speed import tables as speed_tables
from experiments.speed.simulator import against_emulated

_WITH_REPORT = (
    "lasgd_paper.accuracy.learning_curves.figures",
    "many_ranks.real_ranks",
    "many_ranks.simulated",
    "real_size.memory",
    "real_size.steps",
    "reliability.slowed",
    "sgp_paper.convergence",
    "slow_links.small_gpt.report",
    "speed.simulator.fair_links",
    "speed.simulator.overlap",
    "slow_links.task_suite.few_bits",
)
"""The modules whose `report(folder)` writes their tables from the rows in that folder."""


def regenerate() -> None:
    """Writes every table and plot that can be computed quickly from the stored data."""
    for plan in sorted(EXPERIMENTS.rglob("runs.yaml")):
        if rows := list(experiment.read_results(plan.parent).values()):
            experiment.report(plan.parent, rows, experiment.read_plan(plan.parent).baseline)
    speed_tables.write(EXPERIMENTS / "speed")
    network_tables.write(EXPERIMENTS / "speed" / "networks")
    for name in _WITH_REPORT:
        importlib.import_module(f"experiments.{name}").report(EXPERIMENTS.joinpath(*name.split(".")).parent)
    analyse.main()
    reduced_scale.report(reduced_scale.FOLDER, reduced_scale.SPEED)
    against_emulated.report(against_emulated.FOLDER, against_emulated.FOLDER)
    algorithm_table.write_tables()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--copy-only", action="store_true", help="do not regenerate the tables before copying them"
    )
    if not parser.parse_args().copy_only:
        with contextlib.redirect_stdout(io.StringIO()):  # The scripts also print their tables.
            regenerate()
    copy_tables()


if __name__ == "__main__":
    main()
