"""What the checks of all trainers need: the page's names, and whether ranks agree."""

from __future__ import annotations

import hashlib
import runpy
import sys
from typing import Any

from torch import nn

import pushreduce
from pushreduce.integrations import process


def page() -> dict[str, Any]:
    """Runs the page that the command line names; its global names."""
    return runpy.run_path(sys.argv[1], run_name="__main__")


def all_equal(value: Any) -> bool:
    """Whether all ranks have the same. Collective."""
    return len(set(map(repr, process.own_communicator().allgather(value)))) == 1


def digest(model: nn.Module) -> str:
    """Of the parameters and floating-point buffers, bit for bit."""
    numbers = [tensor for tensor in model.state_dict().values() if tensor.is_floating_point()]
    return hashlib.sha256(b"".join(tensor.detach().cpu().numpy().tobytes() for tensor in numbers)).hexdigest()


def kept() -> None:
    """The last line of all checks."""
    assert all_equal("done")
    if pushreduce.rank() == 0:
        print("all promises kept", flush=True)
