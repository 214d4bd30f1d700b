"""Times a job of ten minutes from its start to its exit, on one emulated host and on several. It needs root.

    python -m experiments.slow_links.unequal_hosts.divided

Computation is a sleep and the messages are real, so all jobs of a seed run side by side. Real hosts would import their
libraries on their own cores. These start one after another instead, with torchrun's variables but without its
rendezvous, and a job is timed from its last host's start. Each seed replaces its rows in divided.csv.
"""

from __future__ import annotations

import re
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from experiments.harness import own_results, timing
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table

HERE = Path(__file__).parent
_JOB = "--global-batch-size 32 --max-steps 300 --emulated-step-seconds 2"
_FLEETS = {
    "One host": (1,),
    "With a host that is three times as slow": (1, 3),
    "Two equal hosts": (1, 1),
    "Four equal hosts": (1, 1, 1, 1),
}
"""Each host's time for a batch, over that of the first."""
_ALONE = next(iter(_FLEETS))
_SECONDS_BETWEEN_STARTS, _TIMEOUT_SECONDS = 15, 1800


def measure(seed: int) -> list[dict[str, Any]]:
    cluster = Emulated("divided")

    def run(fleet: str, hosts: range) -> dict[str, Any]:
        processes, variables = [], f"WORLD_SIZE={len(hosts)} MASTER_ADDR=node{hosts[0]} MASTER_PORT=29500"
        job = f"{_JOB} --seed {seed} --emulated-rank-slowness {' '.join(map(str, _FLEETS[fleet]))}"
        for rank, host in enumerate(hosts):
            time.sleep(_SECONDS_BETWEEN_STARTS * (rank > 0))
            place = f"RANK={rank} LOCAL_RANK=0 LOCAL_WORLD_SIZE=1 {variables}"
            command = ["env", *place.split(), sys.executable, str(HERE / "with_trainer.py"), *job.split()]
            start = timing.now()
            processes.append(cluster.start("run", "--host", str(host), "--", *command, cwd=cluster.disks))
        ended = [cluster.finish(each, _TIMEOUT_SECONDS) for each in processes]
        seconds, output = timing.now() - start, ended[0].stderr + ended[0].stdout
        for each in ended:
            print(each.stdout, each.stderr, flush=True)
            each.check_returncode()
        loss = re.findall(r"validation loss +([\d.]+)", output)[-1]
        return {
            "hosts": fleet,
            "seed": seed,
            "seconds": seconds,
            "validation_loss": loss,
            "choice": re.findall(r"forecast chose `(.*?)`|$", output)[0],
        }

    with tempfile.TemporaryDirectory() as disks, ThreadPoolExecutor(len(_FLEETS)) as pool:
        try:
            num_hosts = sum(map(len, _FLEETS.values()))
            cluster.up(*f"--hosts {num_hosts} --rate 20mbit --delay 50 --private-disks {disks}/disks".split())
            jobs, first = [], 0
            for fleet in _FLEETS:
                jobs.append(pool.submit(run, fleet, range(first, first := first + len(_FLEETS[fleet]))))
                time.sleep(_SECONDS_BETWEEN_STARTS * len(_FLEETS[fleet]))
            return [each.result() for each in jobs]
        finally:
            cluster.remove()


def table_of(rows: list[dict[str, Any]]) -> str:
    def column(fleet: str, name: str) -> list[float]:
        own = (row for row in rows if row["hosts"] == fleet)
        return [float(row[name]) for row in sorted(own, key=lambda row: row["seed"])]

    lines = []
    for fleet, slowness in _FLEETS.items():
        seconds = column(fleet, "seconds")
        speed_ups = [alone / own for alone, own in zip(column(_ALONE, "seconds"), seconds, strict=True)]
        shares = [each / sum(1 / its for its in slowness) for each in speed_ups]
        columns = (seconds, 0), (speed_ups, 2), (shares, 2), (column(fleet, "validation_loss"), 3)
        cells = [timing.median_and_range(*each) for each in columns]
        lines.append([fleet, *cells])
    headings = [
        "From start to exit, s",
        "Speed-up",
        "The same, over the hosts' total speed",
        "Validation loss",
    ]
    return markdown_table(["", *headings], lines)


def report(folder: Path) -> None:
    write_table(folder / "divided_trainer.md", table_of(read_rows(folder / "divided.csv")))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    arguments = parser.parse_args()
    files = ["divided.csv", "divided_trainer.md"]
    with own_results.beside(HERE, files, publish=arguments.publish) as folder:
        for seed in arguments.seeds:
            replace_rows(folder / "divided.csv", measure(seed), ["seed"])
        report(folder)


if __name__ == "__main__":
    main()
