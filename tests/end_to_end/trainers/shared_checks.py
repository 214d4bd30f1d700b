"""Helpers for the checks of all trainers, which run an example and compare the ranks' results."""

from __future__ import annotations

import hashlib
import runpy
import sys
from typing import Any

from torch import nn

import pushreduce
from pushreduce.optimizer import process


def run_example(*arguments: str) -> dict[str, Any]:
    """Runs the example that the command line names with `arguments`, and returns its global variables."""
    sys.argv[:] = [sys.argv[1], *arguments]
    return runpy.run_path(sys.argv[0], run_name="__main__")


def all_equal(value: Any) -> bool:
    """Returns whether all ranks have the same value. All ranks must call it."""
    return len(set(map(repr, process.own_communicator().allgather(value)))) == 1


def digest(model: nn.Module) -> str:
    """Returns a hash of the parameters and floating-point buffers."""
    numbers = [tensor for tensor in model.state_dict().values() if tensor.is_floating_point()]
    return hashlib.sha256(b"".join(tensor.detach().cpu().numpy().tobytes() for tensor in numbers)).hexdigest()


def report_success() -> None:
    """Prints the line that shows that all checks have passed."""
    assert all_equal("done")
    if pushreduce.rank() == 0:
        print("all checks passed", flush=True)
