"""Times an ordinary `Trainer` job under `pushreduce run` on several clusters. It needs root, nft and 12 minutes a run.

    python -m experiments.slow_links.unchanged_script.ordinary_job

Runs whose results are in runs/slow_links-unchanged_script are not repeated.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import torch

from experiments.harness import own_results, timing
from experiments.harness.checkout import activated_environment
from experiments.harness.emulated_cluster import Emulated, sent_by
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.train_hosts import hide_behind_nat
from experiments.slow_links.unchanged_script.hosts import RunHosts

HERE = Path(__file__).parent
_SCRIPT = HERE / "sleeping_job.py"
_NUM_STEPS = 200
_STEP_SECONDS = 1.6
_TIMEOUT_SECONDS = 900
_KILOBITS_PER_MEGABIT = 13.9
"""The emulated rate for each Mbit/s of the link that it stands for, as the model has 1/72 of that job's weights."""


class _Fleet(NamedTuple):
    num_hosts: int
    num_gpus: int
    """The GPUs of each host."""
    megabits: int
    is_relayed: bool = False


_FLEETS = {
    "2 with one GPU, 100 Mbit/s": _Fleet(2, 1, 100),
    "4 with one GPU, 300 Mbit/s": _Fleet(4, 1, 300),
    "2 with two GPUs, 200 Mbit/s": _Fleet(2, 2, 200),
    "3 with one GPU, two behind NATs, 300 Mbit/s": _Fleet(3, 1, 300, is_relayed=True),
}
_DECIMALS = {
    "Speed-up over one GPU": 2,
    "First step ends after, s": 1,
    "Sent by the first host, MB": 0,
    "Distance": 2,
}


def _alone() -> dict[str, Any]:
    """Returns the result of one machine, which counts its sleeps instead of taking them."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, str(_SCRIPT), str(_NUM_STEPS), "0"]
        subprocess.run(command, cwd=folder, env=activated_environment(), check=True, timeout=_TIMEOUT_SECONDS)
        return torch.load(f"{folder}/result.pt")


def _together(fleet: _Fleet) -> dict[str, Any]:
    cluster = Emulated("ordinary")
    options = (
        f"--min-hosts {fleet.num_hosts} --processes {fleet.num_gpus} {_SCRIPT} {_NUM_STEPS} {_STEP_SECONDS}"
    )
    hosts = RunHosts(cluster, [options] * fleet.num_hosts)
    link = f"--rate {fleet.megabits * _KILOBITS_PER_MEGABIT:.0f}kbit --delay 30"
    with tempfile.TemporaryDirectory() as folder:
        try:
            cluster.up("--hosts", str(fleet.num_hosts), *link.split(), "--private-disks", f"{folder}/disks")
            for host in range(fleet.num_hosts):
                if fleet.is_relayed and host > 0:
                    hide_behind_nat(cluster, host)
                hosts.start(host)
            hosts.finish(_TIMEOUT_SECONDS)
            return {
                **torch.load(cluster.disk(0) / "result.pt"),
                "num_bytes": sent_by(cluster.name, 0).num_bytes,
            }
        finally:
            cluster.remove()


def _figures_of(run: dict[str, Any], alone: dict[str, Any]) -> list[float]:
    """Returns one run's value for each column."""
    return [
        alone["steps_of_work"] * _STEP_SECONDS / run["seconds"],
        run["first_step_seconds"],
        run["num_bytes"] / 1e6,
        float(run["change"].dist(alone["change"]) / alone["change"].norm()),
    ]


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--num-runs", type=int, default=1)
    arguments = parser.parse_args()
    alone = _alone()
    figures: dict[str, list[list[float]]] = {title: [] for title in _FLEETS}
    with own_results.beside(HERE, ["ordinary_job.md"], publish=arguments.publish) as folder:
        for number in range(arguments.num_runs):
            for title, fleet in _FLEETS.items():
                path = folder / f"ordinary_job_{fleet.num_hosts}x{fleet.num_gpus}_{number}.pt"
                if not path.exists():
                    torch.save(_together(fleet), path)
                figures[title].append(_figures_of(torch.load(path), alone))
        lines = [
            [
                title,
                *map(timing.median_and_range, zip(*by_run, strict=True), _DECIMALS.values(), strict=False),
            ]
            for title, by_run in figures.items()
        ]
        write_table(folder / "ordinary_job.md", markdown_table(["Hosts", *_DECIMALS], lines))


if __name__ == "__main__":
    main()
