"""Regenerates the tables and plots from the stored data, and copies the tables into the pages that mark them.

    python -m experiments.harness.tables.regenerate                regenerates and copies the tables
    python -m experiments.harness.tables.regenerate --copy-only    only copies the existing tables into the pages

It measures and trains nothing. The training curves, the tables of real_size, fine_tuning, many_ranks, unequal_hosts
and changing_hosts, elastic.md, lost_disk.md, whole_job.md and the predictions of lasgd_paper/times are written only by
their own scripts.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import re

from experiments.fashion_mnist import consensus_distance
from experiments.harness import experiment
from experiments.harness.checkout import EXPERIMENTS, ROOT
from experiments.harness.readme_tables import insert_table
from experiments.harness.table_files import read_rows, write_table
from experiments.harness.tables import algorithm_table
from experiments.lasgd_paper.accuracy import analyse
from experiments.lasgd_paper.times import reduced_scale
from experiments.reliability import provoke, slowed
from experiments.speed import network_tables
from experiments.speed import tables as speed_tables
from experiments.speed.simulator import against_emulated, against_simgrid, fair_links
from experiments.task_suite import report as task_suite
from experiments.time_to_loss import report as time_to_loss


def regenerate() -> None:
    """Writes every table and plot that can be computed quickly from the stored data."""
    for plan in sorted(EXPERIMENTS.rglob("runs.yaml")):
        if rows := list(experiment.read_results(plan.parent).values()):
            experiment.report(plan.parent, rows, experiment.read_plan(plan.parent).get("baseline"))
    speed_tables.write(EXPERIMENTS / "speed")
    network_tables.write(EXPERIMENTS / "speed" / "networks")
    simgrid = against_simgrid.HERE / "simgrid.csv"
    write_table(simgrid.with_suffix(".md"), against_simgrid.table(read_rows(simgrid)))
    for module in (consensus_distance, provoke, slowed, fair_links):
        module.report()
    for module in (analyse, reduced_scale, against_emulated):
        module.main()
    algorithm_table.write_tables()
    task_suite.write_report()
    time_to_loss.write_report()


def copy_tables() -> None:
    """Copies each table into the pages that mark it with `<!-- table: FILE -->`."""
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *EXPERIMENTS.rglob("*.md")):
        for name in re.findall(r"^<!-- table: (\S+) -->$", page.read_text(), flags=re.MULTILINE):
            insert_table(page, (page.parent / name).resolve())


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
