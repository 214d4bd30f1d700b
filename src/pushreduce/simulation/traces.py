"""The files of a run made with `--trace`, read back: events by rank, first and final parameters."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import torch

from pushreduce.algorithms.oracles.global_view import Event, Vector


def read_num_ranks(run_dir: Path) -> int:
    """The size of the run, from rank 0's trace."""
    return int(_read_events(run_dir / "trace.rank0.jsonl")[0].get("size", 0))


def read_trace(run_dir: Path, rank: int, size: int) -> list[Event]:
    """The events of a rank, without the first, which must be its start."""
    path = run_dir / f"trace.rank{rank}.jsonl"
    start, *events = _read_events(path)
    if start != {"event": "start", "rank": rank, "size": size}:
        raise ValueError(f"{path}: begins with {start}, not with the start of rank {rank} of {size}")
    return events


def _read_events(path: Path) -> list[Event]:
    lines = path.read_text().splitlines()
    if not lines:
        raise ValueError(f"{path}: empty; was the run cut short?")
    events = []
    for number, line in enumerate(lines, start=1):
        try:
            events.append(json.loads(line))
        except json.JSONDecodeError as error:
            raise ValueError(
                f"{path}, line {number}: no JSON ({error.msg}); was the run cut short?"
            ) from error
    return events


def read_vector(path: Path, num_parameters: int) -> Vector:
    try:
        vector = torch.load(path, map_location="cpu", weights_only=True)
    except (RuntimeError, EOFError, pickle.UnpicklingError) as error:
        raise ValueError(f"{path}: no tensor file; was the run cut short?") from error
    if vector.shape != (num_parameters,):
        raise ValueError(
            f"{path}: shape {tuple(vector.shape)}, but the model has {num_parameters} parameters"
        )
    return vector.double().numpy()
