"""The output of `--trace`: the events of this rank's algorithm, and its initial and final parameters.

`pushreduce replay` uses the trace to check a run against the algorithm's independent oracle.
"""

from __future__ import annotations

import json
from typing import Any

import torch
from torch import nn

from pushreduce.research.training.run_directory import RunDirectory


class Trace:
    """One rank's trace.

    Events go to `trace.rankN.jsonl`. Parameters are saved as one float64 vector in `model.parameters()` order.
    """

    def __init__(self, run_directory: RunDirectory, rank: int, size: int) -> None:
        self._run_directory = run_directory
        self._rank = rank
        self._file = run_directory.trace(rank).open("w")
        self.record({"event": "start", "rank": rank, "size": size})

    def record(self, event: dict[str, Any]) -> None:
        self._file.write(json.dumps(event) + "\n")

    def save_initial(self, parameters: list[nn.Parameter]) -> None:
        if self._rank == 0:
            torch.save(_vector(parameters), self._run_directory.path / "trace.initial.pt")

    def close(self, parameters: list[nn.Parameter]) -> None:
        """Closes the trace and saves the current parameters as the final ones."""
        self._file.close()
        torch.save(_vector(parameters), self._run_directory.path / f"trace.final.rank{self._rank}.pt")


def _vector(parameters: list[nn.Parameter]) -> torch.Tensor:
    return torch.cat([p.detach().double().cpu().reshape(-1) for p in parameters])
