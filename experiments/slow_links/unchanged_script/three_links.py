"""Times a DDP script with ResNet-50's tensors from 100 Mbit/s to 10 Gbit/s. It needs root, two cores and 25 minutes.

    python -m experiments.slow_links.unchanged_script.three_links

Runs whose results are in runs/slow_links-unchanged_script are not repeated.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
import torchvision

from experiments.harness import own_results, peers, timing
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.slow_links.train_hosts import SECRET
from experiments.slow_links.unchanged_script import full_size_ddp_job
from experiments.slow_links.unchanged_script.hosts import chosen_width
from pushreduce.communication.runtime.environment import find_commit

HERE = Path(__file__).parent
_PASS_SECONDS = 0.4
_ROWS = "three_links.csv"
_UNDER_DDP = "RANK={host} WORLD_SIZE=2 MASTER_ADDR=node0 MASTER_PORT=29500 GLOO_SOCKET_IFNAME=eth0 {python}"
_UNDER_RUN = "{python} -m pushreduce run --ddp --hosts node0"
_STEPS_OF_CHOICE = 28


class _Method(NamedTuple):
    launcher: str
    num_left_out: int
    """The first steps, in which DDP rebuilds its buckets and the bits are chosen."""
    hook: str = ""
    hosts: str = "01"


_ALONE = "One host alone"
_DDP = "DDP"
_FLOAT16 = "DDP with float16"
_POWER_SGD = f"DDP with PowerSGD of rank {peers.POWER_SGD_RANK}"
_RUN = "`run --ddp`"
_TRUSTED = "The same, with `--trusted-network`"
_HOOK = "DDP with `compression_hook`"
_METHODS = {
    _ALONE: _Method("{python}", 2, hosts="0"),
    _DDP: _Method(_UNDER_DDP, 1),
    _FLOAT16: _Method(_UNDER_DDP, 2, "fp16"),
    _POWER_SGD: _Method(_UNDER_DDP, 3, "powersgd"),
    _RUN: _Method(_UNDER_RUN, _STEPS_OF_CHOICE),
    _TRUSTED: _Method(f"{_UNDER_RUN} --trusted-network", _STEPS_OF_CHOICE),
    _HOOK: _Method(_UNDER_DDP, _STEPS_OF_CHOICE, "ours"),
}


class _Link(NamedTuple):
    rate: str
    num_timed_steps: dict[str, int]
    """By method. A step that only waits for the link hardly varies."""


_LINKS = {
    "100 Mbit/s": _Link("100mbit", {_DDP: 1, _POWER_SGD: 6, _RUN: 6}),
    "1 Gbit/s": _Link("1gbit", {_DDP: 3, _FLOAT16: 6, _POWER_SGD: 6, _RUN: 12, _TRUSTED: 12, _HOOK: 12}),
    "10 Gbit/s": _Link("10gbit", {_ALONE: 6, _DDP: 12, _FLOAT16: 12, _RUN: 12, _TRUSTED: 12}),
}


def _time_step(cluster: Emulated, method: _Method, shapes_file: Path, num_timed: int) -> tuple[float, str]:
    """Runs the job once, and returns the mean seconds of a timed step and the first host's messages."""
    arguments = [shapes_file, _PASS_SECONDS, method.num_left_out, num_timed, method.hook]
    processes = []
    for host in method.hosts:
        start = [word.format(host=host, python=sys.executable) for word in method.launcher.split()]
        variables = [f"PUSHREDUCE_SECRET={SECRET}", "OMP_NUM_THREADS=1"]
        script = ["-m", full_size_ddp_job.__name__, *map(str, arguments)]
        words = ["taskset", "-c", host, "env", *variables, *start, *script]
        processes.append(cluster.start("run", "--host", host, "--", *words, cwd=ROOT))
    results = [cluster.finish(process, 600) for process in processes]
    for done in results:
        sys.stderr.write(done.stderr)
        done.check_returncode()
    return max(float(done.stdout) for done in results), results[0].stderr


def _measure(path: Path, link: str, run_number: int, shapes_file: Path) -> None:
    """Adds one run of each of a link's methods to the CSV file `path`."""
    rows = []
    cluster = Emulated("links")
    try:
        cluster.up("--hosts", "2", "--rate", _LINKS[link].rate)
        for name, num_timed in timing.in_turn(list(_LINKS[link].num_timed_steps.items()), run_number):
            seconds, output = _time_step(cluster, _METHODS[name], shapes_file, num_timed)
            facts = {"step_seconds": seconds, "choice": chosen_width(output), "commit": find_commit()}
            rows.append({"link": link, "method": name, "run": run_number, **facts})
    finally:
        cluster.remove()
    replace_rows(path, rows, ["link", "run"])


def report(folder: Path) -> None:
    """Writes the table of the rows in `folder`."""
    rows = read_rows(folder / _ROWS)
    seconds_alone = median(float(row["step_seconds"]) for row in rows if row["method"] == _ALONE)

    def speed_up(run: dict[str, Any]) -> float:
        return len(_METHODS[run["method"]].hosts) * seconds_alone / float(run["step_seconds"])

    lines = []
    for link, (_, methods) in _LINKS.items():
        runs_of = {
            name: [row for row in rows if (row["link"], row["method"]) == (link, name)] for name in methods
        }
        for name, runs in runs_of.items():
            milliseconds = timing.median_and_range([1000 * float(run["step_seconds"]) for run in runs], 0)
            speed_ups = timing.median_and_range([speed_up(run) for run in runs], 2)
            choices = " or ".join(dict.fromkeys(run["choice"] for run in runs))
            lines.append([link, name, len(runs), milliseconds, speed_ups, choices])
    headings = ["Link", "Method", "Runs", "Step, ms", "Speed-up", "Chosen width"]
    write_table(folder / "three_links.md", markdown_table(headings, lines))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--num-runs", type=int, default=3)
    arguments = parser.parse_args()
    names = [_ROWS, "three_links.md"]
    with (
        own_results.beside(HERE, names, publish=arguments.publish) as folder,
        tempfile.TemporaryDirectory() as scratch,
    ):
        with torch.device("meta"):
            shapes = [list(weight.shape) for weight in torchvision.models.resnet50().parameters()]
        shapes_file = Path(scratch, "shapes.json")
        shapes_file.write_text(json.dumps(shapes))
        path = folder / _ROWS
        measured = {(row["link"], int(row["run"])) for row in (read_rows(path) if path.exists() else [])}
        for run_number in range(arguments.num_runs):
            for link in _LINKS:
                if (link, run_number) not in measured:
                    _measure(path, link, run_number, shapes_file)
        report(folder)


if __name__ == "__main__":
    main()
