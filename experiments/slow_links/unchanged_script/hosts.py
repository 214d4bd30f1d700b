"""Runs `pushreduce run` on emulated hosts, and reads their results."""

from __future__ import annotations

import re
from pathlib import Path

import torch
from safetensors.torch import load_file

from experiments.slow_links.changing_hosts.train_hosts import TrainHosts


class RunHosts(TrainHosts):
    """Only node0 is listed."""

    def _words(self, options: list[str]) -> list[str]:
        return ["run", "--hosts", "node0", *options]

    def cut_power(self, host: int) -> None:
        process = self.processes.pop(host)
        self.cluster.kill(host, wipe_disk=True)
        process.wait(60)


def adapters_in(folder: Path, subfolder: str = "out") -> torch.Tensor:
    """Returns the matrices that start at zero, so that their norm is the distance that they have moved."""
    tensors = load_file(folder / subfolder / "adapter_model.safetensors")
    return torch.cat([each.flatten() for name, each in sorted(tensors.items()) if "lora_B" in name])


def printed_speed_up(lines: list[tuple[float, str]]) -> float | None:
    """Returns the speed-up that `auto` has predicted in a host's lines, if any."""
    found = re.search(r"the job should train ([\d.]+) times", "".join(line for _, line in lines))
    return float(found[1]) if found else None
