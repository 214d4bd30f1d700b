"""src/train.py, but a rank's gradients are NaN as soon as there is a file poison.PID of its process."""

import os
import runpy
from pathlib import Path

import torch


def poison(_module: torch.nn.Module, _inputs: object, output: torch.Tensor) -> None:
    if output.requires_grad and Path(f"poison.{os.getpid()}").exists():
        output.register_hook(lambda gradient: gradient * torch.nan)


torch.nn.modules.module.register_module_forward_hook(poison)
runpy.run_path(str(Path(__file__).resolve().parents[2] / "src" / "train.py"), run_name="__main__")
