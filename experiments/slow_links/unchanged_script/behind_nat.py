"""Runs `trl sft` on one reachable host and two behind NATs, of which one loses its power and disk, and comes back.

    python -m experiments.slow_links.unchanged_script.behind_nat

It needs root, nft and tcpdump, and takes about 20 minutes.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from pathlib import Path

import torch
from huggingface_hub import snapshot_download

from experiments.harness import own_results
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.changing_hosts.train_hosts import SECRET, capturing, hide_behind_nat
from experiments.slow_links.task_suite import data
from experiments.slow_links.unchanged_script.hosts import RunHosts, adapters_in

HERE = Path(__file__).parent
_NUM_STEPS, _BATCH_SIZE = 100, 3
_TIMEOUT_SECONDS = 1800


def _command(folder: Path) -> str:
    model = snapshot_download(
        "HuggingFaceTB/SmolLM2-135M", allow_patterns=["*.json", "*.txt", "*.safetensors"]
    )
    lines = (
        (ROOT / "data" / "task_suite" / "chats.jsonl").read_text().splitlines()[: _NUM_STEPS * _BATCH_SIZE]
    )
    rows = [{**each, "prompt": each["prompt"] + "\n"} for each in map(json.loads, lines)]
    (folder / "data").mkdir()
    (folder / "data" / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return (
        f"trl sft --model_name_or_path {model} --dataset_name {folder / 'data'} --output_dir out --use_peft "
        f"--lora_dropout 0 --learning_rate 1e-4 --per_device_train_batch_size {_BATCH_SIZE} --num_train_epochs 1 "
        "--max_length 64 --use_cpu --bf16 false --gradient_checkpointing false --disable_tqdm true"
    )


def _alone(command: str, folder: Path) -> list[torch.Tensor]:
    """Returns the adapters of one machine, and of its reshuffled run."""
    processes = {}
    for name, options in {"alone": "", "reshuffled": "--data_seed 1"}.items():
        (folder / name).mkdir()
        words = f"timeout {_TIMEOUT_SECONDS} {command} {options}".split()
        processes[name] = subprocess.Popen(
            words, cwd=folder / name, env=os.environ | {"OMP_NUM_THREADS": "1"}
        )
    if {each.wait() for each in processes.values()} != {0}:
        raise RuntimeError("a run on one machine has failed")
    return [adapters_in(folder / name) for name in processes]


def _together(command: str, folder: Path) -> list[torch.Tensor]:
    cluster = Emulated("unchanged")
    hosts = RunHosts(cluster, [f"--algorithm forecast --min-hosts 3 {command}"] * 3)
    try:
        cluster.up("--hosts", "3", "--rate", "30mbit", "--delay", "30", "--private-disks", f"{folder}/disks")
        with capturing(cluster, f"{folder}/capture"):
            for host in (1, 2):
                hide_behind_nat(cluster, host)
            for host in range(3):
                hosts.start(host)
            hosts.wait_for("you get", _TIMEOUT_SECONDS)
            hosts.cut_power(2)
            hosts.wait_for("is lost", _TIMEOUT_SECONDS)
            cluster.revive(2)
            hide_behind_nat(cluster, 2)
            hosts.start(2)
            return [adapters_in(cluster.disk(each)) for each in hosts.finish(_TIMEOUT_SECONDS)]
    finally:
        cluster.remove()


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    data.prepare()
    with tempfile.TemporaryDirectory() as name:
        command = _command(folder := Path(name))
        of_hosts = _together(command, folder)
        alone, reshuffled = _alone(command, folder)
        captured = (folder / "capture").read_bytes()
    # A fetched state has the weights' names right before their values.
    texts = [SECRET, "learning_rate", "node1", "lora_B.default", "exp_avg_sq", "torch.float32"]
    lines = [
        ["Distance of the farthest host", f"{max(map(alone.dist, of_hosts)) / alone.norm():.2f}"],
        ["Distance of the reshuffled run", f"{alone.dist(reshuffled) / alone.norm():.2f}"],
        ["Captured, MB", f"{len(captured) / 1e6:.0f}"],
        ["Known texts in the capture", f"{sum(each.encode() in captured for each in texts)} of {len(texts)}"],
    ]
    with own_results.beside(HERE, ["behind_nat.md"], publish=arguments.publish) as results:
        write_table(results / "behind_nat.md", markdown_table(["Quantity", "Result"], lines))


if __name__ == "__main__":
    main()
