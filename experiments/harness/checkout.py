"""The paths of this checkout, and the environment variables for programs that are started from it."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXPERIMENTS = ROOT / "experiments"
TRAIN = ROOT / "src" / "train.py"
PUSHREDUCE = Path(sysconfig.get_path("scripts"), "pushreduce")
"""The program of this environment. It is a Python file, so it can also follow `python`, and start warm."""


def activated_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns the variables of the activated Python environment, with one thread per rank, plus `extra`."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    return {**os.environ, "PATH": path, "OMP_NUM_THREADS": "1", **(extra or {})}


def python_path() -> dict[str, str]:
    """Returns a PYTHONPATH with which a child process can run `python -m experiments...` in any directory."""
    return {"PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))}
