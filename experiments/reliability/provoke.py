#!/usr/bin/env python
"""Provokes faults in real runs of every algorithm, and counts how often what is promised was kept.

    python experiments/reliability/provoke.py --faults killed --times 50
    sudo env PATH="$PATH" python experiments/reliability/provoke.py        every fault once

Every try is kept in tries.csv and not repeated, so that it can be stopped and given again. Faults of links and disks
need root. What each fault is and what is promised: faults.py, and README.md.
"""

from __future__ import annotations

import argparse
import csv
import os
import signal
import statistics
import sys
import tempfile
from pathlib import Path

from faults import FAULTS
from jobs import FOLDER, BrokenPromiseError

from experiments.benchmark.machine import describe_machine
from experiments.harness.readme_tables import insert_table
from pushreduce import algorithms

COLUMNS = ("algorithm", "fault", "seconds", "commit", "broken_promise")


def read_tries() -> list[dict[str, str]]:
    path = FOLDER / "tries.csv"
    if not path.exists():
        return []
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def add_try(algorithm: str, fault: str, commit: str) -> None:
    seconds, broken = None, ""
    with tempfile.TemporaryDirectory(prefix="reliability-") as name:
        folder = Path(name).resolve()
        try:
            seconds = FAULTS[fault](algorithm, folder)
        except (BrokenPromiseError, AssertionError) as error:  # of `Job`: it does not end, or ends too early
            if not (folder / "log").exists():
                sys.exit(f"{fault} cannot be tried: {error}")
            broken = " ".join(str(error).split())[:300]
            print((folder / "log").read_text(errors="replace")[-5000:])
    is_first = not (FOLDER / "tries.csv").exists()
    with (FOLDER / "tries.csv").open("a", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        if is_first:
            writer.writerow(COLUMNS)
        writer.writerow((algorithm, fault, "" if seconds is None else f"{seconds:.2f}", commit, broken))
    print(f"{algorithm}, {fault}: {broken or 'as promised'} {seconds or ''}", flush=True)


def report() -> None:
    """Writes results.md from all tries, and the table into README.md."""
    tries = read_tries()
    titles = "fault | algorithms | tried | as promised | seconds until the last rank was gone: median | most"
    lines = [f"| {titles} |\n", "|---" * 6 + "|\n"]
    for fault in FAULTS:
        own = [each for each in tries if each["fault"] == fault]
        seconds = [float(each["seconds"]) for each in own if each["seconds"]]
        times = [f"{number(seconds):.1f}" if seconds else "-" for number in (statistics.median, max)]
        num_kept = sum(not each["broken_promise"] for each in own)
        cells = (fault, len({each["algorithm"].split()[0] for each in own}), len(own), num_kept, *times)
        lines.append(f"| {' | '.join(map(str, cells))} |\n")
    (FOLDER / "results.md").write_text("".join(lines))
    insert_table(FOLDER / "README.md", FOLDER / "results.md")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument(
        "--algorithms", nargs="+", default=list(algorithms.specs()), help="names, or such as 'sgp --tau 1'"
    )
    parser.add_argument(
        "--times", type=int, default=1, help="tries of each fault with each algorithm, earlier ones included"
    )
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(1))  # what a try has started ends with it
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # else every rank of every try compiles all modules anew
    commit = describe_machine()["commit"]
    for fault in arguments.faults:
        for index in range(arguments.times):  # in turn, so that a stopped experiment has tried all alike
            for algorithm in arguments.algorithms:
                own = [
                    each for each in read_tries() if (each["algorithm"], each["fault"]) == (algorithm, fault)
                ]
                if len(own) <= index:
                    add_try(algorithm, fault, commit)
    report()


if __name__ == "__main__":
    main()
