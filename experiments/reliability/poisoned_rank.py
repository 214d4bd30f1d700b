"""Runs src/train.py, but makes a rank's gradients NaN once a file poison.PID exists for its process."""

import os
import runpy
from pathlib import Path

import torch


def poison(_module: torch.nn.Module, _inputs: object, output: torch.Tensor) -> None:
    if output.requires_grad and Path(f"poison.{os.getpid()}").exists():
        output.register_hook(lambda gradient: gradient * torch.nan)


if __name__ == "__main__":
    torch.nn.modules.module.register_module_forward_hook(poison)
    # This file is started by its path from a trial's directory, where `experiments` may not be importable.
    runpy.run_path(str(Path(__file__).resolve().parents[2] / "src" / "train.py"), run_name="__main__")
