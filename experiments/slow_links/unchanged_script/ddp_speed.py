"""Times a DDP script under `pushreduce run --ddp`, and under DDP with its hooks. It needs root and 8 minutes.

python -m experiments.slow_links.unchanged_script.ddp_speed
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import NamedTuple

from experiments.harness import own_results, peers, timing
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.changing_hosts.train_hosts import SECRET
from experiments.slow_links.unchanged_script import sleeping_ddp_job

HERE = Path(__file__).parent
_STEP_SECONDS = 0.5
_BITS_PER_WEIGHT = 4
_NUM_RUNS = 3
UNDER_DDP = "RANK={host} WORLD_SIZE=2 MASTER_ADDR=node0 MASTER_PORT=29500 GLOO_SOCKET_IFNAME=eth0 {python}"
UNDER_RUN = "{python} -m pushreduce run --ddp --hosts node0"


class _Method(NamedTuple):
    launcher: str
    num_steps: int
    hook: str = ""


_METHODS = {
    "`run --ddp`": _Method(UNDER_RUN, 30),
    "DDP": _Method(UNDER_DDP, 3),
    "DDP with float16": _Method(UNDER_DDP, 3, "fp16"),
    f"DDP with PowerSGD of rank {peers.POWER_SGD_RANK}": _Method(UNDER_DDP, 10, "powersgd"),
}


def run_on_hosts(
    cluster: Emulated, launcher: str, script: Sequence[str], hosts: str = "01"
) -> list[CompletedProcess[str]]:
    """Runs a script to its end on each of the `hosts`. `launcher` may contain {host} and {python}."""
    processes = []
    for host in hosts:
        start = [word.format(host=host, python=sys.executable) for word in launcher.split()]
        words = ["env", f"PUSHREDUCE_SECRET={SECRET}", "OMP_NUM_THREADS=1", *start, *script]
        processes.append(cluster.start("run", "--host", host, "--", *words, cwd=ROOT))
    results = [cluster.finish(each, 600) for each in processes]
    for done in results:
        sys.stderr.write(done.stderr)
        done.check_returncode()
    return results


def _step_seconds(cluster: Emulated, method: _Method) -> float:
    script = ["-m", sleeping_ddp_job.__name__, str(_STEP_SECONDS), str(method.num_steps), method.hook]
    return max(float(done.stdout) for done in run_on_hosts(cluster, method.launcher, script))


def _measure() -> dict[str, list[float]]:
    """Returns each method's share of the hosts' speed in each run."""
    num_weights = sum(each.numel() for each in sleeping_ddp_job.new_model().parameters())
    kilobits = _BITS_PER_WEIGHT * num_weights / _STEP_SECONDS / 1000
    shares: dict[str, list[float]] = {name: [] for name in _METHODS}
    cluster = Emulated("ddp")
    try:
        cluster.up("--hosts", "2", "--rate", f"{kilobits:.0f}kbit", "--delay", "30")
        for _ in range(_NUM_RUNS):
            for name, method in _METHODS.items():
                shares[name].append(_STEP_SECONDS / _step_seconds(cluster, method))
    finally:
        cluster.remove()
    return shares


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    with own_results.beside(HERE, ["ddp_speed.md"], publish=arguments.publish) as folder:
        rows = [[name, timing.median_and_range(each, 2)] for name, each in _measure().items()]
        write_table(folder / "ddp_speed.md", markdown_table(["Method", "Share of the hosts' speed"], rows))


if __name__ == "__main__":
    main()
