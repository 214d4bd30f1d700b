"""Measures `pushreduce run --ssh`: the speed of its tunnels, its start-up, and the tutorial's job with a lost host.

    python -m experiments.slow_links.unchanged_script.over_ssh link
    python -m experiments.slow_links.unchanged_script.over_ssh tutorial

It needs root, nft and sshd. The first takes about 3 minutes, and the second about 10.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import torch
from huggingface_hub import snapshot_download

from experiments.harness import own_results, timing
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.unchanged_script.hosts import adapters_in
from experiments.slow_links.unchanged_script.ssh_hosts import (
    SshTerminal,
    close_ports,
    python_without_pushreduce,
)

HERE = Path(__file__).parent
_TIMEOUT_SECONDS = 1800
_NUM_STARTS = 3
_AVERAGES = "--env PYTHONPATH -m experiments.slow_links.unchanged_script.link_speed --on-host 40"
_FIRST_LINE = """
print("the script runs")
from pushreduce.communication.runtime.agent import client
client().next_rendezvous()
"""
_TRAIN = (
    "train --recipe lora --data-dir chats.jsonl --epochs 5 --learning-rate 1e-3 --evaluate-every-epochs 1"
)
# Another --seed would also change the adapters' first values.
_RESHUFFLED = """
from pushreduce.cli.main import main
from pushreduce.workloads.fine_tuning import workload

stream = workload.SampleStream
workload.SampleStream = lambda *sizes, seed, rank: stream(*sizes, seed=seed + 1, rank=rank)
main()
"""


def _close_all_ports(cluster: Emulated) -> None:
    for host in range(3):
        close_ports(cluster, host)


def _rates(cluster: Emulated) -> list[float]:
    terminal = SshTerminal(cluster, "localhost,node1", _AVERAGES)
    terminal.wait_for(r"^\[\d", _TIMEOUT_SECONDS)
    terminal.finish(_TIMEOUT_SECONDS)
    (rates,) = re.findall(r"^\[\d.*", terminal.output, re.MULTILINE)
    return json.loads(rates)


def _seconds_to_start(cluster: Emulated, edit: int) -> float:
    """Returns the time from the command until the first line of an edited script has come back from another host."""
    (cluster.disk(0) / "edited.py").write_text(f"{_FIRST_LINE}# {edit}")
    began_at = time.monotonic()
    terminal = SshTerminal(cluster, "node1,node2", "edited.py")
    seconds = terminal.wait_for("the script runs", _TIMEOUT_SECONDS) - began_at
    terminal.finish(_TIMEOUT_SECONDS)
    return seconds


def _link(cluster: Emulated, _: Path) -> list[list[str]]:
    direct = _rates(cluster)
    _close_all_ports(cluster)
    tunnelled = _rates(cluster)
    starts = [_seconds_to_start(cluster, edit) for edit in range(1 + _NUM_STARTS)]
    return [
        ["Direct, Mbit/s", timing.median_and_range(direct, 0)],
        ["Through ssh, Mbit/s", timing.median_and_range(tunnelled, 0)],
        ["Ratio", f"{median(tunnelled) / median(direct):.2f}"],
        [
            "From the command to the script's first line after an edit, s",
            timing.median_and_range(starts[1:], 1),
        ],
    ]


def _alone(folder: Path) -> list[torch.Tensor]:
    """Returns the adapters of one machine, and of its reshuffled run."""
    programs = {"alone": ["-m", "pushreduce"], "reshuffled": ["-c", _RESHUFFLED]}
    processes = [
        subprocess.Popen(
            ["timeout", str(_TIMEOUT_SECONDS), sys.executable, *program, *_TRAIN.split(), "--run-dir", name],
            cwd=folder,
            env=os.environ | {"OMP_NUM_THREADS": "1"},
        )
        for name, program in programs.items()
    ]
    if {each.wait() for each in processes} != {0}:
        raise RuntimeError("a run on one machine has failed")
    return [adapters_in(folder / name, "model") for name in programs]


def _tutorial(cluster: Emulated, folder: Path) -> list[list[str]]:
    snapshot_download("HuggingFaceTB/SmolLM2-135M", allow_patterns=["*.json", "*.txt", "*.safetensors"])
    page = (ROOT / "docs" / "tutorial.md").read_text()
    (make_chats,) = re.findall(r"<!-- tested: make_chats.py -->\n```python\n(.*?)```", page, re.DOTALL)
    subprocess.run([sys.executable, "-c", make_chats], cwd=cluster.disk(0), check=True, timeout=60)
    _close_all_ports(cluster)
    python = python_without_pushreduce(folder / "environment")
    options = f"--python {python} --env HF_HUB_OFFLINE pushreduce {_TRAIN} --algorithm auto --run-dir run"
    terminal = SshTerminal(cluster, "node1,node2", options)
    terminal.wait_for("of each batch, waiting", _TIMEOUT_SECONDS)
    cluster.kill(2, wipe_disk=True)
    lost_at = terminal.wait_for("node2 is lost", _TIMEOUT_SECONDS)
    cluster.revive(2)
    terminal.finish(_TIMEOUT_SECONDS)
    terminal.wait_for("training on node1 and node2", 0, after=lost_at)
    together = adapters_in(cluster.disk(0) / "run", "model")
    alone, reshuffled = _alone(cluster.disk(0))
    return [
        ["Distance of the fetched model", f"{alone.dist(together) / alone.norm():.2f}"],
        ["Distance of the reshuffled run", f"{alone.dist(reshuffled) / alone.norm():.2f}"],
    ]


def main() -> None:
    parts = {"link": _link, "tutorial": _tutorial}
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("part", choices=parts)
    arguments = parser.parse_args()
    cluster = Emulated("ssh")
    with tempfile.TemporaryDirectory() as folder:
        try:
            cluster.up(
                *"--hosts 3 --rate 100mbit --delay 50 --ssh sshd --private-disks".split(), f"{folder}/disks"
            )
            lines = parts[arguments.part](cluster, Path(folder))
        finally:
            cluster.remove()
    name = f"ssh_{arguments.part}.md"
    with own_results.beside(HERE, [name], publish=arguments.publish) as results:
        write_table(results / name, markdown_table(["Quantity", "Result"], lines))


if __name__ == "__main__":
    main()
