"""Times a job of ten minutes from its start to its exit, on a fast emulated host and with a slow one. It needs root.

    python -m experiments.unequal_hosts.divided

Computation is a sleep and the messages are real, so all jobs of a seed run side by side. Each seed replaces its rows in
divided.csv.
"""

from __future__ import annotations

import argparse
import re
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from experiments.harness import timing
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table

RESULTS = Path(__file__).with_suffix(".csv")
_JOB = "--global-batch-size 32 --max-steps 300 --emulated-step-seconds 2"
_PROGRAMS = {
    "`train`": "-m pushreduce train --algorithm auto --optimizer adamw --learning-rate 0.004 --run-dir run".split(),
    "`Trainer`": [str(RESULTS.with_name("with_trainer.py"))],
}
_SLOWNESS = (1, 3)
_SECONDS_BETWEEN_STARTS, _TIMEOUT_SECONDS = 20, 1800


def measure(seed: int) -> list[dict[str, Any]]:
    cluster = Emulated("divided")

    def run(program: str, hosts: range) -> dict[str, Any]:
        start, processes = timing.now(), []
        for rank, host in enumerate(hosts):
            place = f"--nnodes {len(hosts)} --node-rank {rank} --master-addr node{hosts[0]}"
            job = (
                f"{_JOB} --seed {seed} --emulated-rank-slowness {' '.join(map(str, _SLOWNESS[: len(hosts)]))}"
            )
            command = ["torchrun", *place.split(), *_PROGRAMS[program], *job.split()]
            processes.append(cluster.start("run", "--host", str(host), "--", *command, cwd=cluster.disks))
        ended = [cluster.finish(each, _TIMEOUT_SECONDS) for each in processes]
        seconds, output = timing.now() - start, ended[0].stderr + ended[0].stdout
        for each in ended:
            print(each.stdout, each.stderr, flush=True)
            each.check_returncode()
        loss = re.findall(r"validation loss +([\d.]+)", output)[-1]
        return {
            "program": program,
            "hosts": len(hosts),
            "seed": seed,
            "seconds": seconds,
            "validation_loss": loss,
        }

    with tempfile.TemporaryDirectory() as disks, ThreadPoolExecutor(2 * len(_PROGRAMS)) as pool:
        try:
            options = f"--hosts {3 * len(_PROGRAMS)} --rate 20mbit --delay 50 --private-disks {disks}/disks"
            cluster.up(*options.split())
            jobs, first = [], 0
            for num_hosts in (1, 2):
                for program in _PROGRAMS:
                    jobs.append(pool.submit(run, program, range(first, first := first + num_hosts)))
                    time.sleep(_SECONDS_BETWEEN_STARTS)  # Imports would compete for the cores.
            return [each.result() for each in jobs]
        finally:
            cluster.remove()


def table_of(rows: list[dict[str, Any]]) -> str:
    total_speed, lines = sum(1 / each for each in _SLOWNESS), []
    for program in _PROGRAMS:
        alone, both = (
            sorted(
                (row for row in rows if (row["program"], int(row["hosts"])) == (program, count)),
                key=lambda row: row["seed"],
            )
            for count in (1, 2)
        )
        speed_ups = [float(a["seconds"]) / float(b["seconds"]) for a, b in zip(alone, both, strict=True)]
        columns = [
            *(([float(row["seconds"]) for row in own], 0) for own in (alone, both)),
            ([each / total_speed for each in speed_ups], 2),
            *(([float(row["validation_loss"]) for row in own], 3) for own in (alone, both)),
        ]
        cells = [timing.median_and_range(*each) for each in columns]
        lines.append([program, len(both), *(each if len(both) > 1 else each.split()[0] for each in cells)])
    headings = [
        "Fast host alone, s",
        "Both hosts, s",
        "Speed-up over their total speed",
        "Loss alone",
        "Loss of both",
    ]
    return markdown_table(["", "n", *headings], lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    for seed in parser.parse_args().seeds:
        replace_rows(RESULTS, measure(seed), ["seed"])
    write_table(RESULTS.with_suffix(".md"), table := table_of(read_rows(RESULTS)))
    print(table)


if __name__ == "__main__":
    main()
