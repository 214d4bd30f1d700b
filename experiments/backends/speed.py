"""Compares the iteration times of the two backends on the same emulated cluster. It needs root.

    python -m experiments.backends.speed

Each round starts one job per backend, in alternating order. A job times every algorithm in turn (`timed_steps.py`).
"""

from __future__ import annotations

import argparse
import json
import statistics
from pathlib import Path
from typing import NamedTuple

from experiments.harness.checkout import python_path
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.jobs import python
from experiments.harness.table_files import markdown_table, write_rows, write_table

HERE = Path(__file__).parent


class Case(NamedTuple):
    num_hosts: int
    rate: str
    megabytes: float
    step_seconds: float


CASES = {
    "1 MB, 4 hosts, 100 Mbit/s": Case(4, "100mbit", 1, 0.15),
    "25 MB, 2 hosts, 1 Gbit/s": Case(2, "1gbit", 25, 0.15),
}


def time_job(cluster: Emulated, case: Case, backend: str) -> dict[str, float]:
    """Returns the seconds per step of each algorithm."""
    program = python(str(HERE / "timed_steps.py"), str(case.megabytes), str(case.step_seconds))
    variables = ["env", f"PUSHREDUCE_BACKEND={backend}", "MASTER_ADDR=node0"]
    launch = ["pushreduce", "launch", "--hostfile", str(cluster.directory / "hostfile")]
    done = cluster.finish(cluster.start("run", "--", *launch, *variables, *program, **python_path()))
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def table_of(rows: list[dict]) -> str:
    lines = []
    for case, algorithm in dict.fromkeys((row["case"], row["algorithm"]) for row in rows):
        own = [row for row in rows if (row["case"], row["algorithm"]) == (case, algorithm)]
        ratios = [row["torch_seconds"] / row["mpi_seconds"] for row in own]
        times = [
            f"{1000 * statistics.median(row[f'{each}_seconds'] for row in own):.0f}"
            for each in ("mpi", "torch")
        ]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        lines.append([case, f"`{algorithm}`", *times, ratio])
    return markdown_table(["Model and cluster", "Algorithm", "Horovod, ms", "torch, ms", "Ratio"], lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    rows = []
    for name, case in CASES.items():
        cluster = Emulated("backends")
        try:
            cluster.up("--hosts", str(case.num_hosts), "--rate", case.rate)
            for number in range(rounds):
                order = ("mpi", "torch") if number % 2 else ("torch", "mpi")
                seconds = {backend: time_job(cluster, case, backend) for backend in order}
                rows += [
                    {"case": name, "algorithm": algorithm, "round": number}
                    | {f"{backend}_seconds": seconds[backend][algorithm] for backend in sorted(order)}
                    for algorithm in seconds["mpi"]
                ]
                print(f"{name}, round {number + 1}: {json.dumps(seconds)}", flush=True)
        finally:
            cluster.remove()
    write_rows(HERE / "speed.csv", rows, num_digits=4)
    write_table(HERE / "speed.md", table_of(rows))
    print(table_of(rows))


if __name__ == "__main__":
    main()
