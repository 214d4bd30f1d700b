"""Runs one LoRA job on one emulated host and on two, and plots its loss by step and by time. It needs root.

    python -m experiments.same_model.run

Systems whose results are in runs/same_model are not run again.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from matplotlib.figure import Figure

from experiments.harness import own_results, timing
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table
from experiments.task_suite import data

HERE = Path(__file__).parent
_NUM_STEPS = 60
_ALONE = "alone"
_TITLES = {
    _ALONE: "One machine",
    "auto": "Two hosts, auto",
    "powersgd-1": "Two hosts, DDP with PowerSGD of rank 1",
}
_BITS_PER_STEP = 100e6 * 1.6 / 19.7e6
"""A link of 100 Mbit/s carries this much per trained weight while one GPU takes a step of LoRA on an 8 B model."""
_TIMEOUT_SECONDS = 1800


def _measure(system: str, bits_per_second: float, path: Path) -> None:
    num_hosts = 1 if system == _ALONE else 2
    cores = sorted(os.sched_getaffinity(0))
    output = path.with_suffix(".part")
    cluster = Emulated("same")
    try:
        cluster.up(*f"--hosts 2 --rate {bits_per_second / 1e3:.0f}kbit --delay 30".split())
        start = timing.now()
        processes = []
        for host in range(num_hosts):
            command = f"taskset -c {cores[host]} env OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1".split()
            if num_hosts > 1:
                command += f"GLOO_SOCKET_IFNAME=eth0 RANK={host} WORLD_SIZE=2 LOCAL_RANK=0 LOCAL_WORLD_SIZE=1".split()
                command += ["MASTER_ADDR=node0", "MASTER_PORT=29500"]
            command += [
                sys.executable,
                "-m",
                "experiments.same_model.job",
                system,
                str(_NUM_STEPS),
                str(output),
            ]
            processes.append(cluster.start("run", "--host", str(host), "--", *command, cwd=ROOT))
        for process in processes:
            ended = cluster.finish(process, _TIMEOUT_SECONDS)
            print(ended.stderr, flush=True)
            ended.check_returncode()
        seconds = timing.now() - start
    finally:
        cluster.remove()
    result = torch.load(output)
    times, losses = zip(*result.pop("log"), strict=True)
    torch.save(
        result | {"seconds": seconds, "times": [each - start for each in times], "losses": losses}, path
    )
    output.unlink()


def _step_seconds(result: dict[str, Any]) -> float:
    """Returns the mean time of a step in the second half of the job."""
    times = result["times"]
    return (times[-1] - times[len(times) // 2 - 1]) / (_NUM_STEPS / 2)


def _table(results: dict[str, dict[str, Any]]) -> str:
    alone = results[_ALONE]
    way = alone["change"].norm()
    lines = [
        [
            _TITLES[system],
            f"{each['seconds']:.0f}",
            f"{alone['seconds'] / each['seconds']:.2f}",
            f"{_step_seconds(each):.2f}",
            f"{each['losses'][-1]:.3f}",
            f"{each['change'].dist(alone['change']) / way:.2f}",
            f"{each['change'].norm() / way:.2f}",
        ]
        for system, each in results.items()
    ]
    headings = [
        "System",
        "From start to exit, s",
        "Speed-up",
        "A later step, s",
        "Last loss",
        "Apart",
        "Moved",
    ]
    return markdown_table(headings, lines)


def _draw(results: dict[str, dict[str, Any]], path: Path) -> None:
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    by_step, by_time = figure.subplots(1, 2, sharey=True)
    for system, each in results.items():
        style = {"color": "0.7", "linewidth": 4} if system == _ALONE else {"marker": "."}
        interval = _NUM_STEPS // len(each["losses"])
        by_step.plot(
            range(interval, _NUM_STEPS + 1, interval), each["losses"], label=_TITLES[system], **style
        )
        by_time.plot(each["times"], each["losses"], **style)
    by_step.set(xlabel="Step", ylabel="Training loss")
    by_time.set(xlabel="Seconds since the command", xlim=(0, None))
    figure.legend(loc="outside upper center", ncols=len(results), frameon=False)
    figure.savefig(path, dpi=120)


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    data.prepare()
    snapshot_download("HuggingFaceTB/SmolLM2-135M", allow_patterns=["*.json", "*.txt", "*.safetensors"])
    with own_results.beside(HERE, ["results.md", "figure.png"], publish=arguments.publish) as folder:
        results: dict[str, dict[str, Any]] = {}
        bits_per_second = 1e7  # One machine sends nothing.
        for system in _TITLES:
            if not (path := folder / f"{system}.pt").exists():
                _measure(system, bits_per_second, path)
            results[system] = torch.load(path)
            bits_per_second = _BITS_PER_STEP * len(results[_ALONE]["change"]) / _step_seconds(results[_ALONE])
        print(f"The link had {bits_per_second / 1e6:.1f} Mbit/s.")
        (folder / "results.md").write_text(_table(results))
        _draw(results, folder / "figure.png")


if __name__ == "__main__":
    main()
