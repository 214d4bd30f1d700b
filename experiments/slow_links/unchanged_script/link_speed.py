"""Times averages under `pushreduce run` and over gloo, in turn on the same two hosts. It needs root and 3 minutes.

python -m experiments.slow_links.unchanged_script.link_speed
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from statistics import median

import torch

from experiments.harness import own_results, timing
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.changing_hosts.train_hosts import SECRET
from pushreduce.communication.runtime.connection import connect

HERE = Path(__file__).parent
_LINKS = {"100 Mbit/s, 50 ms": ("100mbit", "50", 40), "1 Gbit/s": ("1gbit", "0", 200)}
"""The rate, the round trip, and the megabytes of an average."""
_LAUNCHERS = {
    "gloo": "RANK={host} WORLD_SIZE=2 LOCAL_WORLD_SIZE=1 MASTER_ADDR=node0 {python}",
    "run": "{python} -m pushreduce run --hosts node0",
}
_NUM_REPEATS = 5


def _on_host(megabytes: int) -> None:
    ranks, values, rates = connect(), torch.rand(megabytes * 250_000), []
    for _ in range(1 + _NUM_REPEATS):
        ranks.barrier()
        start = time.monotonic()
        ranks.average(values, "values", out=values)
        rates.append(8 * megabytes / max(ranks.allgather(time.monotonic() - start)))
    print(json.dumps(rates[1:]))


def _rates_of(cluster: Emulated, launcher: str, megabytes: int) -> list[float]:
    processes = []
    for host in "01":
        words = [each.format(host=host, python=sys.executable) for each in launcher.split()]
        words += ["-m", str(__spec__.name), "--on-host", str(megabytes)]
        variables = [f"PUSHREDUCE_SECRET={SECRET}", "OMP_NUM_THREADS=1"]
        processes.append(cluster.start("run", "--host", host, "--", "env", *variables, *words, cwd=ROOT))
    for done in [cluster.finish(each, 600) for each in processes]:
        sys.stderr.write(done.stderr)
        done.check_returncode()
    return json.loads(done.stdout)


def _line_of(title: str) -> list[str]:
    cluster, (rate, delay, megabytes) = Emulated("link"), _LINKS[title]
    try:
        cluster.up("--hosts", "2", "--rate", rate, "--delay", delay)
        gloo, ours = (_rates_of(cluster, each, megabytes) for each in _LAUNCHERS.values())
    finally:
        cluster.remove()
    return [
        title,
        *(timing.median_and_range(each, 0) for each in (gloo, ours)),
        f"{median(ours) / median(gloo):.2f}",
    ]


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--on-host", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.on_host:
        _on_host(arguments.on_host)
        return
    with own_results.beside(HERE, ["link_speed.md"], publish=arguments.publish) as folder:
        table = markdown_table(
            ["Link", "gloo, Mbit/s", "`run`, Mbit/s", "Ratio"], list(map(_line_of, _LINKS))
        )
        write_table(folder / "link_speed.md", table)


if __name__ == "__main__":
    main()
